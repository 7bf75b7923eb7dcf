"""Published snapshots on disk: `raft/snapshots/<index>-<term>/` holds a manifest and its tables.

The tables are hard links to those in store/, so publishing costs no space. A directory is built under a
temporary name, synced and renamed, so it appears atomically. `latest`, a relative link, is
switched last.

Users copy from here and delete here. So a node never needs these files for its own restart, and never chooses
an incomplete snapshot. `audit` links missing files of the newest one again, and aging.py keeps them all out
of the reach of `find -mtime +7 -delete`. Users also put other snapshots here. If one has the name of the
node's own, it is renamed; it is never mixed with the own one, and never lost.

Readers also accept a flat copy (manifest and tables directly in the directory) and subdirectories with any
name, as `scp` and `rsync` leave them. In a repository that is, or was, in an object store, tables may be
stored in `tables/` beside `snapshots/`, once for all snapshots: `table_path` finds them.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import posixpath
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from neumann.backends.prefetch import read_each
from neumann.env.files import hard_link, link_over, read_file, sync_and_link, write_new
from neumann.env.interfaces import Disk, Files
from neumann.errors import Corrupt, FormatTooNew, NotFound
from neumann.format import manifest as manifest_format
from neumann.format import names
from neumann.format.manifest import Manifest, layout_digest
from neumann.format.names import Paths
from neumann.format.system_files import is_system_file

REQUESTED = "asked"
"""An empty file in a snapshot that was, or may have been, requested. It is pruned later."""


class Published(NamedTuple):
    """A snapshot in some directory.

    `complete`: its manifest is readable, and every table is there. `manifest` is None if it is not readable;
    then `time_ns` is 0, and `corruption` gives the reason. `bytes` is the size of the files that are there.
    """

    id: str
    index: int  # type: ignore[assignment]  # shadows tuple.index, which is unused here
    term: int
    time_ns: int
    path: str
    bytes: int
    complete: bool
    asked: bool
    manifest: Manifest | None
    corruption: str = ""


def publish(disk: Disk, paths: Paths, manifest: Manifest, *, asked: bool = False) -> str:
    """Publish a snapshot whose tables are in store/; return its directory. May be repeated."""
    snapshot_id = manifest.snapshot_id
    final = f"{paths.snapshots}/{snapshot_id}"
    disk.make_dirs(paths.snapshots)
    if _is_there(disk, final, manifest):
        _repair_file(disk, paths, manifest)
        if asked and not disk.exists(f"{final}/{REQUESTED}"):
            write_new(disk, f"{final}/{REQUESTED}", b"")
            disk.sync_dir(final)
    else:
        building = final + names.TEMPORARY
        disk.remove_tree(building)
        disk.make_dirs(building)
        for ref in manifest.tables:
            name = names.table_name(ref.digest)
            hard_link(disk, f"{paths.store}/{name}", f"{building}/{name}")
        if asked:
            write_new(disk, f"{building}/{REQUESTED}", b"")
        write_new(disk, f"{building}/{names.MANIFEST}", manifest_format.encode(manifest))
        disk.sync_dir(building)
        disk.rename(building, final)
        disk.sync_dir(paths.snapshots)
    _point_latest(disk, paths)
    return final


def list_published(
    disk: Files, directory: str, only: Sequence[str] | None = None, *, with_sessions: bool = True
) -> list[Published]:
    """Every snapshot in that directory, newest first. If one is there twice, it is listed once. `only` limits
    that to some names of the directory's listing.

    The sessions can take megabytes in each manifest. Without them, a manifest only describes its snapshot:
    use `open_published` to get one that can be stored, sent or compared."""
    by_id: dict[str, Published] = {}
    pool = _pool(directory)
    pooled = frozenset(disk.list(pool))

    def look_at(path: str) -> Published:
        published = _look_at(disk, path, pool, pooled)
        if with_sessions or published.manifest is None:
            return published
        return published._replace(manifest=published.manifest._replace(sessions=()))

    for published in read_each(disk, directory, look_at, _candidates(disk, directory, only)):
        known = by_id.get(published.id)
        if known is None or (published.complete and not known.complete):
            by_id[published.id] = published
    return sorted(by_id.values(), key=lambda p: (p.index, p.term), reverse=True)


def table_path(disk: Files, directory: str, digest: bytes) -> str:
    """Where the table of the snapshot in `directory` is. If it is nowhere, the path in that directory."""
    paths = possible_table_paths(directory, digest)
    return next(filter(disk.exists, paths), paths[0])


def possible_table_paths(directory: str, digest: bytes) -> list[str]:
    """Where a table file of the snapshot in `directory` may be. The first one that exists counts."""
    pools = _pool(posixpath.dirname(directory)), _pool(directory)  # the second one for a flat copy
    return [f"{parent}/{names.table_name(digest)}" for parent in (directory, *pools)]


def _pool(snapshots: str) -> str:
    """The directory with the tables of all snapshots in this one, if there is such a directory."""
    return f"{posixpath.dirname(snapshots)}/{names.TABLES}"


def newest_complete(disk: Files, directory: str) -> Published | None:
    return next((p for p in list_published(disk, directory) if p.complete), None)


def open_published(disk: Files, directory: str) -> Manifest:
    """The manifest of the snapshot in that directory; NotFound if there is none, Corrupt if incomplete."""
    try:
        data = read_file(disk, f"{directory}/{names.MANIFEST}")
    except (FileNotFoundError, NotADirectoryError):
        raise NotFound(f"{directory} holds no snapshot", remedy="neumann-admin snapshot-list") from None
    manifest = manifest_format.decode(data, f"{directory}/{names.MANIFEST}")
    for ref in manifest.tables:
        if not disk.exists(table_path(disk, directory, ref.digest)):
            raise Corrupt(f"{directory}: the table file {ref.name} of this snapshot is missing")
    return manifest


def put_back(disk: Disk, paths: Paths, published: Published) -> None:
    """Link a complete snapshot's tables into store/, which lacks them. The caller writes the manifest."""
    assert published.complete and published.manifest is not None
    disk.make_dirs(paths.store)
    for ref in published.manifest.tables:
        name = names.table_name(ref.digest)
        if not disk.exists(f"{paths.store}/{name}"):
            sync_and_link(disk, table_path(disk, published.path, ref.digest), f"{paths.store}/{name}")
    disk.sync_dir(paths.store)


def relink(disk: Disk, paths: Paths, name: str) -> None:
    """The table in store/ was replaced: link every published snapshot that has it to the new file."""
    for snapshot in filter(names.parse_snapshot, disk.list(paths.snapshots)):
        path = f"{paths.snapshots}/{snapshot}/{name}"
        if disk.exists(path) and link_over(disk, f"{paths.store}/{name}", path):
            disk.sync_dir(f"{paths.snapshots}/{snapshot}")


def audit(disk: Disk, paths: Paths, manifest: Manifest) -> int:
    """Complete the newest published snapshot, which has this `manifest`; return the number of missing files.

    This also removes what a crash left half-built. It runs at start and every minute.
    """
    disk.make_dirs(paths.snapshots)
    for name in disk.list(paths.snapshots):
        if name.endswith(names.TEMPORARY):
            _remove_any(disk, f"{paths.snapshots}/{name}")
    if not _is_there(disk, f"{paths.snapshots}/{manifest.snapshot_id}", manifest):
        publish(disk, paths, manifest)
        return 1 + len(manifest.tables)
    missing = _repair_file(disk, paths, manifest)
    _point_latest(disk, paths)
    return missing


def _is_there(disk: Disk, path: str, manifest: Manifest) -> bool:
    """Whether that snapshot's directory exists, complete or not. A different snapshot with its name is
    renamed: snapshots of two clusters may well have the same index and term."""
    if not disk.exists(path):
        return False
    try:
        decoded = manifest_format.decode(read_file(disk, f"{path}/{names.MANIFEST}"), path)
        if layout_digest(decoded) == layout_digest(manifest):
            return True
    except (FileNotFoundError, Corrupt, FormatTooNew):
        return True
    except NotADirectoryError:
        pass  # a user's file with that name
    beside = next(name for n in itertools.count(1) if not disk.exists(name := f"{path}.{n}"))
    disk.rename(path, beside)
    disk.sync_dir(posixpath.dirname(path))
    return False


def _repair_file(disk: Disk, paths: Paths, manifest: Manifest) -> int:
    """Restore missing tables (as links) and a missing manifest in the snapshot's directory."""
    directory = f"{paths.snapshots}/{manifest.snapshot_id}"
    missing = 0
    for ref in manifest.tables:
        name = names.table_name(ref.digest)
        if not disk.exists(f"{directory}/{name}"):
            hard_link(disk, f"{paths.store}/{name}", f"{directory}/{name}")
            missing += 1
    if not disk.exists(f"{directory}/{names.MANIFEST}"):
        building = f"{directory}/{names.MANIFEST}{names.TEMPORARY}"
        if disk.exists(building):
            disk.unlink(building)
        write_new(disk, building, manifest_format.encode(manifest))
        disk.rename(building, f"{directory}/{names.MANIFEST}")
        missing += 1
    if missing:
        disk.sync_dir(directory)
    return missing


def _point_latest(disk: Disk, paths: Paths) -> None:
    """Point `latest` to the newest complete snapshot, if it points elsewhere."""
    newest = _newest_own(disk, paths.snapshots)
    link = f"{paths.snapshots}/{names.LATEST}"
    if newest is None or _link_target(disk, link) == posixpath.basename(newest.path):
        return
    if disk.exists(link) and _link_target(disk, link) is None:
        return
    building = link + names.TEMPORARY
    if disk.exists(building):
        disk.unlink(building)
    disk.symlink(posixpath.basename(newest.path), building)
    disk.rename(building, link)
    disk.sync_dir(paths.snapshots)


def latest(disk: Files, directory: str) -> str:
    """The id of the snapshot that `latest` points to; "" if there is no such link."""
    return _link_target(disk, f"{directory}/{names.LATEST}") or ""


def _newest_own(disk: Files, directory: str) -> Published | None:
    """The newest complete snapshot that has a directory of its own.

    Usually the names of the directories are enough to find it, without reading older manifests.
    """
    candidates = [path for path in _candidates(disk, directory) if path != directory]
    named = {path: point for path in candidates if (point := names.parse_snapshot(posixpath.basename(path)))}
    newest_first = sorted(named, key=named.__getitem__, reverse=True)
    own = next((snapshot for path in newest_first if (snapshot := _look_at(disk, path)).complete), None)
    strange = [
        snapshot for path in candidates if path not in named and (snapshot := _look_at(disk, path)).complete
    ]
    return max([*filter(None, [own]), *strange], key=lambda p: (p.index, p.term), default=None)


def _link_target(disk: Files, path: str) -> str | None:
    """The content of a symbolic link; None if there is nothing, or no link."""
    try:
        return disk.read_link(path)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOENT, errno.ENOTDIR):
            raise
        return None


def _candidates(disk: Files, directory: str, only: Sequence[str] | None = None) -> Iterator[str]:
    """Directories that may hold a snapshot: those in this one, without links, and then this one."""
    listed = disk.list(directory) if only is None else only
    for name in listed:
        path = f"{directory}/{name}"
        if name.endswith(names.TEMPORARY) or _link_target(disk, path) is not None:
            continue
        if names.parse_snapshot(name) or _is_renamed_snapshot(disk, path):
            yield path
    if names.MANIFEST in listed:
        yield directory


def _is_renamed_snapshot(disk: Files, path: str) -> bool:
    """The path may instead belong to another program, which can remove it or keep it private."""
    try:
        return disk.stat(path).is_directory and disk.exists(f"{path}/{names.MANIFEST}")
    except FileNotFoundError:
        return False
    except PermissionError:
        if is_system_file(posixpath.basename(path)):
            return False
        raise


def _names(disk: Files, path: str) -> list[str]:
    """The names in a directory; none if it is not a directory."""
    try:
        return disk.list(path)
    except NotADirectoryError:
        return []


def _look_at(disk: Files, path: str, pool: str = "", pooled: frozenset[str] = frozenset()) -> Published:
    """Describe a snapshot from its manifest and from the names and sizes of its files. `pooled` are the names
    in `pool`."""
    size = 0
    present: set[str] = set()
    listed = _names(disk, path)
    for name in listed:
        with contextlib.suppress(FileNotFoundError):
            stat = disk.stat(f"{path}/{name}")
            if stat.kind == "file" and (names.parse_table(name) or name == names.MANIFEST):
                size += stat.size_bytes
                present.add(name)
    asked = REQUESTED in listed
    try:
        data = read_file(disk, f"{path}/{names.MANIFEST}")
        manifest = manifest_format.decode(data, f"{path}/{names.MANIFEST}")
    except (FileNotFoundError, NotADirectoryError, Corrupt, FormatTooNew) as error:
        corruption = str(error)
        if isinstance(error, OSError):
            corruption = (
                "its manifest is missing" if isinstance(error, FileNotFoundError) else "is not a directory"
            )
        index, term = names.parse_snapshot(posixpath.basename(path)) or (0, 0)
        return Published(
            names.snapshot_name(index, term), index, term, 0, path, size, False, asked, None, corruption
        )
    absent = {names.table_name(ref.digest) for ref in manifest.tables} - present
    for name in absent & pooled:
        with contextlib.suppress(FileNotFoundError):
            size += disk.stat(f"{pool}/{name}").size_bytes
            present.add(name)
    missing = absent - present
    corruption = f"{len(missing)} of its {len(manifest.tables)} table files are missing" if missing else ""
    return Published(
        manifest.snapshot_id,
        manifest.point.index,
        manifest.point.term,
        manifest.time_ns,
        path,
        size,
        not missing,
        asked,
        manifest,
        corruption,
    )


def _remove_any(disk: Disk, path: str) -> None:
    if _link_target(disk, path) is None and disk.stat(path).is_directory:
        disk.remove_tree(path)
    else:
        disk.unlink(path)
