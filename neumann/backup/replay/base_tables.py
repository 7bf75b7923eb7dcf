"""Finds, checks and copies the table files of the snapshot that a restore starts from.

A snapshot's table files are linked within one data directory, and copied from anywhere else, so that a backup
never shares a byte with the new state. A copy is verified while it is made (download.py).
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence

from neumann.backends.router import find_cold, is_cold, require_warm
from neumann.backup.replay.download import Original, download, listed_sizes, locate
from neumann.env.files import sync_and_link
from neumann.env.interfaces import Disk, Files
from neumann.errors import ColdObject, Corrupt
from neumann.format import names
from neumann.format.manifest import Manifest, TableRef
from neumann.format.names import Paths
from neumann.progress import Progress, no_progress
from neumann.storage.store.table_reader import Table


def check_tables(files: Files, directory: str, manifest: Manifest) -> None:
    """Read every table file of a snapshot. Corrupt if one is missing or does not match the manifest."""
    originals = find_tables(files, directory, manifest.tables)
    with _naming_cold(files, originals):
        for ref, original in originals.items():
            Table(files, original.path, ref).check()


def find_tables(files: Files, directory: str, refs: Sequence[TableRef]) -> dict[TableRef, Original]:
    """Locate table files without reading them. Corrupt if one is missing, ColdObject if some are cold."""
    originals = locate(files, directory, refs)
    require_warm(files, [one.path for one in originals.values() if is_cold(files, one.path)])
    return originals


def require_listed_tables(files: Files, directory: str, refs: Sequence[TableRef]) -> None:
    """Raise as `find_tables` would have at the last listing. That suits a plan: the copy looks again."""
    require_warm(files, [path for path in listed_sizes(files, directory, refs) if is_cold(files, path)])


@contextlib.contextmanager
def _naming_cold(files: Files, originals: Mapping[TableRef, Original]) -> Iterator[None]:
    """If a read finds a cold file that the listing did not show, the error names all of them."""
    try:
        yield
    except ColdObject:
        require_warm(files, find_cold(files, [one.path for one in originals.values()]))
        raise


def copy_tables(
    disk: Disk,
    source: str,
    target: str,
    refs: Sequence[TableRef],
    root: str,
    files: Files | None = None,
    reuse: Sequence[str] = (),
    *,
    jobs: int = 0,
    progress: Progress = no_progress,
) -> list[Original]:
    """Copy or link table files from `source` to `target`, durably. Returns those that were copied.

    `root` is the data directory. `files` reads `source` if that may be on another machine. `reuse` are
    directories below `root` whose good tables are linked instead of copied. Corrupt names a file that is
    missing, or whose copy is corrupt. Links to `source` are not verified. `progress` counts bytes.
    """
    files = files or disk
    disk.make_dirs(target)
    absent = [ref for ref in refs if not disk.exists(f"{target}/{names.table_name(ref.digest)}")]
    copied = {}
    for ref, original in find_tables(files, source, absent).items():
        if linked := original.path if is_linked(source, root) else _intact_copy(disk, reuse, ref):
            sync_and_link(disk, linked, f"{target}/{names.table_name(ref.digest)}")
        else:
            copied[ref] = original
    with _naming_cold(files, copied):
        download(files, copied, disk, target, jobs, progress)
    disk.sync_dir(target)
    return [*copied.values()]


def copied_bytes(
    disk: Disk, source: str, refs: Sequence[TableRef], root: str, files: Files, reuse: Sequence[str] = ()
) -> int:
    """How many bytes `copy_tables` would copy."""
    if is_linked(source, root):
        return 0
    missing = [ref for ref in refs if not _intact_copy(disk, reuse, ref)]
    return sum(listed_sizes(files, source, missing).values())


def is_linked(source: str, root: str) -> bool:
    """Whether tables in `source` are linked, because they are in the same data directory."""
    return source.startswith(f"{root}/")


def _intact_copy(disk: Disk, directories: Sequence[str], ref: TableRef) -> str:
    """The path of an intact copy of this table in one of the directories, "" for none."""
    for directory in directories:
        path = f"{directory}/{names.table_name(ref.digest)}"
        if disk.exists(path):
            with contextlib.suppress(Corrupt):
                Table(disk, path, ref).check()
                return path
    return ""


def table_directories(disk: Disk, paths: Paths) -> list[str]:
    """The directories of a node that have tables."""
    published = [f"{paths.snapshots}/{name}" for name in disk.list(paths.snapshots)]
    return [paths.store, *published]
