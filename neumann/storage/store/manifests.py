"""Reads, writes and removes the manifest files in a store's directory.

A manifest describes one snapshot, and lists its table files. Each snapshot writes one, and the newest two are
kept. A manifest is *usable* if it is readable and all its table files exist.

A manifest appears atomically (temporary name, sync, rename), after its table files are durable.
"""

import posixpath

from neumann.env import Disk
from neumann.env.files import naming, read_file, write_durable
from neumann.errors import Corrupt, FormatTooNew
from neumann.format import manifest as manifest_format
from neumann.format import names
from neumann.format.manifest import Manifest

KEPT_MANIFESTS = 2


def write_manifest(disk: Disk, directory: str, manifest: Manifest) -> None:
    """Write a manifest durably. Its table files must already be in `directory`."""
    name = names.manifest_name(manifest.point.index, manifest.point.term)
    write_durable(disk, posixpath.join(directory, name), manifest_format.encode(manifest))


def read_manifest(disk: Disk, path: str) -> Manifest:
    """Read one manifest.

    Raises Corrupt, with the path in its detail, or FormatTooNew. Both messages name the file.
    """
    with naming(path):
        return manifest_format.decode(read_file(disk, path), path)


def load_newest(disk: Disk, directory: str, below: int | None = None) -> Manifest | None:
    """Return the newest usable manifest, or None if the directory has no manifest.

    With `below`, only manifests with a lower index count. If there are manifests but none is usable, raises
    the Corrupt error of the newest one.
    """
    newest_error: Corrupt | None = None
    for name in _newest_first(disk, directory):
        point = names.parse_manifest(name)
        if below is not None and point is not None and point[0] >= below:
            continue
        path = posixpath.join(directory, name)
        try:
            manifest = read_manifest(disk, path)
            _require_tables(disk, directory, manifest, path)
        except Corrupt as error:
            newest_error = newest_error or error
        else:
            return manifest

    if newest_error is not None:
        raise newest_error
    return None


def check_usable(disk: Disk, directory: str, index: int, term: int) -> None:
    """Raise Corrupt, with the reason, if the manifest of that snapshot exists and is not usable."""
    path = posixpath.join(directory, names.manifest_name(index, term))
    if disk.exists(path):
        _require_tables(disk, directory, read_manifest(disk, path), path)


def kept_manifests(disk: Disk, directory: str) -> list[Manifest]:
    """Return those of the newest two manifests that are readable, newest first.

    The caller must keep their table files.
    """
    kept = []
    for name in _newest_first(disk, directory)[:KEPT_MANIFESTS]:
        try:
            kept.append(read_manifest(disk, posixpath.join(directory, name)))
        except Corrupt:
            continue
    return kept


def unlink_manifests_with_table(disk: Disk, directory: str, digest: bytes) -> bool:
    """Unlink the older manifests that list the table file `digest`, and return True.

    If the newest manifest lists that file, unlink nothing and return False.
    """
    paths = [posixpath.join(directory, name) for name in _newest_first(disk, directory)]
    paths_with_table = [path for path in paths if _lists_table(disk, path, digest)]
    if paths[0] in paths_with_table:
        return False

    for path in paths_with_table:
        disk.unlink(path)
    disk.sync_dir(directory)
    return True


def remove_old(disk: Disk, directory: str) -> None:
    """Unlink all manifests except the newest two."""
    for name in _newest_first(disk, directory)[KEPT_MANIFESTS:]:
        disk.unlink(posixpath.join(directory, name))


def _newest_first(disk: Disk, directory: str) -> list[str]:
    """Return the file names of the manifests, by descending index and term."""
    parsed = [(point, name) for name in disk.list(directory) if (point := names.parse_manifest(name))]
    return [name for _, name in sorted(parsed, reverse=True)]


def _lists_table(disk: Disk, path: str, digest: bytes) -> bool:
    """Return whether the manifest at `path` can be decoded, and lists the table file `digest`."""
    try:
        return any(ref.digest == digest for ref in read_manifest(disk, path).tables)
    except Corrupt, FormatTooNew:
        return False


def _require_tables(disk: Disk, directory: str, manifest: Manifest, path: str) -> None:
    """Raise Corrupt if a table file of `manifest`, which was read from `path`, is missing."""
    for ref in manifest.tables:
        table = posixpath.join(directory, names.table_name(ref.digest))
        if not disk.exists(table):
            raise Corrupt(f"{table} is missing, and {path} names it", detail={"path": table})
