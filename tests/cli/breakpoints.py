"""Runs neumann-admin up to a breakpoint, so that it cannot finish before a test has interrupted it."""

import subprocess
import sys

_PROGRAM = """
import itertools, os
from neumann.cli.admin import main
import {module}

original, calls = {method}, itertools.count(1)

def wait_then_call(*arguments, **options):
    if next(calls) >= {call}:
        os.read(0, 1)
    return original(*arguments, **options)

{method} = wait_then_call
main()
"""


def admin_held_at(method, words, *, call=1, **options):
    """Start neumann-admin with these words, and return its process.

    It blocks before call number `call` of `method`, until its standard input is closed. `options` go to
    Popen.
    """
    module = method.__module__
    program = _PROGRAM.format(module=module, method=f"{module}.{method.__qualname__}", call=call)

    return subprocess.Popen([sys.executable, "-c", program, *words], stdin=subprocess.PIPE, **options)
