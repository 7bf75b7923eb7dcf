"""The commands that errors and the status tell an operator to run."""

import shlex
from collections.abc import Mapping, Sequence


def admin_command(*words: object) -> str:
    """A call of neumann-admin that can be pasted into a shell, whatever its paths and names contain."""
    return shlex.join(["neumann-admin", *map(str, words)])


def repository_options(location: str, key_file: str = "") -> list[str]:
    """The options with which a command opens this repository."""
    return ["--repo", location, *(["--encryption-key-file", key_file] if key_file else [])]


def diff_commands(forks: Mapping[str, int], options: Sequence[str] = ()) -> str:
    """The commands that list what each conflicting timeline wrote after its index in `forks`."""
    return "; ".join(
        f"to see what {side} wrote: "
        + admin_command("diff", *options, "--timeline", side, "--from", f"{index}@{side}")
        for side, index in forks.items()
    )
