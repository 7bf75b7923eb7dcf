"""The identity of this process: its program, and the ids by which an object notices a fork or a thread."""

import sys
from os import getpid as process_id
from pathlib import PurePath
from threading import get_ident as thread_id

__all__ = ["process_id", "program_name", "thread_id"]


def program_name() -> str:
    """Return the name of the main module or file. Arguments are left out, because they may hold secrets."""
    main = sys.modules.get("__main__")
    spec = getattr(main, "__spec__", None)
    if spec is not None and spec.name != "__main__":
        return str(spec.name).removesuffix(".__main__")

    # When a script ends, Python deletes its __file__, although threads and exit handlers may still write.
    file = getattr(main, "__file__", None) or getattr(getattr(main, "__loader__", None), "path", None)
    path = PurePath(file or _name_from_command_line())
    name = path.parent.name if path.name == "__main__.py" else path.name  # a directory or a zip file
    return "python" if name in ("", "-c", "-m", "<stdin>") else name


def _name_from_command_line() -> str:
    """Return the program's name according to the command line, or "".

    This is for a package that -m is still importing, or a server that embeds Python, such as uWSGI.
    """
    first = next(iter(sys.argv), "")

    # The slice is the interpreter's part of the command line, up to the name of the script or module.
    match sys.orig_argv[: len(sys.orig_argv) - len(sys.argv) + 1]:
        case [*_, "-m", module] if first == "-m":
            return module
    return "" if first in sys.orig_argv[1:] else first  # The program may have shifted its arguments.
