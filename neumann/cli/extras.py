"""The message for an extra that is not installed: one line with the command that installs it."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator

from neumann.errors import NeumannError
from neumann.remedy import install_extra


@contextlib.contextmanager
def needed(program: str, extra: str) -> Iterator[None]:
    """Around imports of packages from `neumann[extra]`: ends the program with that line if one is missing."""
    try:
        yield
    except ModuleNotFoundError as error:
        if (error.name or "").startswith("neumann"):
            raise
        sys.stderr.write(f"{program}: {error.name} is not installed; {install_extra(extra)}\n")
        sys.exit(NeumannError.exit_code)
