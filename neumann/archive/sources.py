"""The places from which archives and snapshots are read: a directory, `host:path` over ssh, or
`s3://bucket/prefix`.

All three are `Files` by path. So a catalog, a list of snapshots or a restore reads them all
in the same way, and messages name the place as the user typed it. Tests hold these rules over all three: only
a missing file is FileNotFoundError; a failure that may pass is retried, and then it is Unavailable. It never
looks like the end of an archive.
"""

from __future__ import annotations

import posixpath
import re
from typing import NamedTuple

from neumann.env.doors import Files
from neumann.errors import BadInput, NotFound
from neumann.format import names

_HOST_PATH = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.@-]*:.*", re.DOTALL)
_SCHEME = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)://(.*)", re.DOTALL)
_BUCKET = re.compile(r"s3://[a-z0-9][a-z0-9.-]{1,61}[a-z0-9](/.*)?", re.DOTALL)


class Source(NamedTuple):
    """A log archive, and a directory of snapshots; either may be "" for none."""

    wal_directory: str
    snapshot_directory: str


def place(name: str, what: str) -> str:
    """The name in its normal form. BadInput if it names no place. Does not check that the place exists."""
    scheme = _SCHEME.fullmatch(name)
    if scheme is not None:
        if not _BUCKET.fullmatch(name):
            raise BadInput(
                f"{what} {name!r} is no place: {scheme[1]}:// is not known here, or names no bucket",
                remedy="name a directory, host:path or s3://bucket/prefix",
            )
        return f"{scheme[1]}://{re.sub('/+', '/', scheme[2])}".rstrip("/")
    if name.startswith("/"):
        return posixpath.normpath(name)
    if _HOST_PATH.fullmatch(name):
        host, _, path = name.partition(":")
        return f"{host}:{posixpath.normpath(path) if path else '.'}"
    raise BadInput(f"{what} {name!r} is no absolute path")


def is_store(name: str) -> bool:
    """Whether a place is in an object store. There a directory exists only through what is in it."""
    return name.startswith("s3://")


def directory(files: Files, name: str, what: str) -> str:
    """The directory `name` in its normal form. BadInput if it is no directory, NotFound if it is missing. Any
    other error in reading it is passed on."""
    path = place(name, what)
    if not files.exists(path):
        remedy = "check the path, and that it is mounted"
        raise NotFound(f"{what} {path} does not exist", remedy="check its name" if is_store(path) else remedy)
    found = files.stat(path)
    if not found.is_directory:
        raise BadInput(f"{what} {path} is a {found.kind}", remedy="name the directory that it lies in")
    return path


def tail(files: Files, name: str) -> str:
    """The log directory of a stopped node, found from itself or from the data directory; "" for none."""
    if not name:
        return ""
    root = directory(files, name, "--include-tail")
    below = f"{root}/{names.RAFT}/{names.WAL}"
    return below if files.exists(below) else root


def source(files: Files, *, repo: str = "", wal_dir: str = "", snapshot_dir: str = "") -> Source:
    """The source in `--repo R`, which has `wal/` and `snapshots/`, or in `--wal-dir W [--snapshot-dir S]`."""
    if bool(repo) == bool(wal_dir):
        raise BadInput("name one source", remedy="--repo R, or --wal-dir W with --snapshot-dir S if any")
    if repo:
        if snapshot_dir:
            raise BadInput("--repo and --snapshot-dir exclude each other")
        root = directory(files, repo, "--repo")
        wal, snapshots = (path if files.exists(path) else "" for path in (f"{root}/wal", f"{root}/snapshots"))
        if not wal and not snapshots:
            raise NotFound(f"--repo {root} has neither wal/ nor snapshots/")
        return Source(wal, snapshots)
    return Source(
        directory(files, wal_dir, "--wal-dir"),
        directory(files, snapshot_dir, "--snapshot-dir") if snapshot_dir else "",
    )
