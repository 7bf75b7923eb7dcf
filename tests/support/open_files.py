"""Finds the deleted files that still take disk space, because a process has them open. It needs Linux."""

import os
from contextlib import suppress
from pathlib import Path


def deleted_table_files(pid: int, directory: Path) -> list[str]:
    """Return the unlinked table files under `directory` that process `pid` or a descendant has open."""
    paths = []
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # It was closed after the listing.
            path = os.readlink(descriptor)
            if path.startswith(f"{directory.resolve()}/") and path.endswith(".table (deleted)"):
                paths.append(path)

    # Recurse into the living children.
    for other in filter(str.isdigit, os.listdir("/proc")):
        with suppress(FileNotFoundError, ProcessLookupError):  # The process has ended.
            status = Path("/proc", other, "status").read_text()
            if f"\nPPid:\t{pid}\n" in status and "(zombie)" not in status:
                paths += deleted_table_files(int(other), directory)
    return paths
