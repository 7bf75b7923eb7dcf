"""Runs the `pycon` blocks of a page as one Python session, and compares their output with the page.

    python -m tests.support.pycon PAGE

A block marked `python setup` runs in the same session, at its place in the page. In the expected output,
`...` matches any text. The examples create their files in the current directory.
"""

import doctest
import sys
from pathlib import Path
from types import ModuleType

from tests.support.pages import blocks


def has_examples(page: Path) -> bool:
    return any(block.language == "pycon" for block in blocks(page))


def run_examples(page: Path) -> bool:
    """Return whether every example prints what the page shows. Print the first one that does not."""
    # Type annotations are resolved through sys.modules, and a prompt's classes belong to `__main__`.
    session = sys.modules["__main__"] = ModuleType("__main__")
    runner = doctest.DocTestRunner(verbose=False, optionflags=doctest.ELLIPSIS | doctest.FAIL_FAST)

    for block in blocks(page):
        if block.language == "python setup":
            exec(compile("\n" * (block.line - 1) + block.text, page, "exec"), vars(session))
        elif block.language == "pycon":
            test = doctest.DocTestParser().get_doctest(
                block.text, {}, block.section, str(page), block.line - 1
            )
            assert test.examples, f"{page}, line {block.line}: this block has no prompt"
            test.globs = vars(session)  # get_doctest would copy them
            if runner.run(test, out=sys.stderr.write, clear_globs=False).failed:
                return False
    return True


if __name__ == "__main__":
    sys.exit(0 if run_examples(Path(sys.argv[1])) else 1)
