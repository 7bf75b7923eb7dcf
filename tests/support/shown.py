"""Compares what a program or a command prints with the result that a page of the manual shows for it."""

import doctest
import re


def results_in_comments(program: str) -> str:
    """Return the output that a program announces: the comment at the end of each line with a `print`."""
    return "".join(f"{result}\n" for result in re.findall(r"^ *print\(.*\)  # (.*)$", program, re.MULTILINE))


def assert_shown(printed: str, shown: str) -> None:
    """Assert that the page shows this output. In `shown`, `...` stands for any text."""
    is_same = doctest.OutputChecker().check_output(shown, printed.rstrip("\n") + "\n", doctest.ELLIPSIS)
    assert is_same, f"printed:\n{printed}\nthe page shows:\n{shown}"
