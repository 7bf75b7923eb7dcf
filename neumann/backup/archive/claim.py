"""The claim, which decides which cluster owns a repository that has no history file yet.

Several new clusters may start at once with the same empty repository. Two files settle that race:

    records/claim/owner    created before any other upload, so only one of those clusters can proceed
    records/claim/used     created after the first upload of log, and before that log counts as protected

Neither file is ever replaced. A claim without `used` shows that no write was protected here, so the next
start may continue the owner's cluster from its empty state. It does not take the claim over, because the
owner may still be running: as two timelines of one cluster, they notice each other.

Once there are history files, they identify the owner (ownership.py), as they do for releases that predate
claims. A claim that is corrupt or in cold storage then hinders neither uploads nor restores.

A third file, records/claim/wiped, records that a leader had to start again in an emptied bucket.
The cluster is DEGRADED while that file exists.
"""

import contextlib

from neumann.backends import creation_mark
from neumann.backends.base import Backend, concurrent_writer
from neumann.env.files import read_file
from neumann.env.interfaces import Files
from neumann.errors import Corrupt
from neumann.format import claim as claim_format
from neumann.format import names
from neumann.format.claim import RepositoryClaim
from neumann.format.history import History
from neumann.format.segment import SEGMENT_HEADER_BYTES
from neumann.format.system_files import has_content
from neumann.storage.wal.segment_file import intact_frames

_OWNER = f"{names.CLAIM}/{names.CLAIM_OWNER}"
_USED = f"{names.CLAIM}/{names.CLAIM_USED}"
_WIPED = f"{names.CLAIM}/{names.CLAIM_WIPED}"
_TRACES_OF_BACKUPS = (names.SNAPSHOTS, names.TABLES, "records/backup")
"""The folders that show a backup. One that an operator takes or copies does not create `used`."""


def read(backend: Backend) -> RepositoryClaim | None:
    """Return the claim of a repository, or None if it has none."""
    try:
        stored = backend.read(_OWNER)
        return claim_format.decode(stored.data, backend.path(_OWNER)) if stored is not None else None
    except Corrupt as error:
        error.remedy = "delete that file; the cluster that owns the repository creates it again"
        raise


def acquire(backend: Backend, history: History, *, is_new: bool) -> RepositoryClaim:
    """Try to claim a repository, and return the claim that won, which may be another cluster's.

    `is_new` says that the timeline of `history` has never uploaded anything there.
    """
    began_empty = len(history.records) == 1 and history.base.index == 0
    own = RepositoryClaim(_first_timeline(history), is_first_start=is_new and began_empty)

    try:
        backend.create(_OWNER, claim_format.encode(own))
    except FileExistsError as error:
        if (winner := read(backend)) is None:
            raise concurrent_writer(backend.path(_OWNER)) from error
        return winner
    return own


def record_use(backend: Backend, history: History) -> None:
    """Record that the repository has had log, and recreate a missing claim.

    The caller must have found its own history file there. This takes one request if nothing is missing.
    """
    listed = backend.list(names.CLAIM)
    if names.CLAIM_USED not in listed:
        creation_mark.use(backend)
        with contextlib.suppress(FileExistsError):
            backend.create(_USED, b"This repository has had log.\n")
    if names.CLAIM_OWNER not in listed:
        with contextlib.suppress(FileExistsError):
            backend.create(
                _OWNER, claim_format.encode(RepositoryClaim(_first_timeline(history), is_first_start=False))
            )


def is_complete(backend: Backend) -> bool:
    """Return whether both files exist, so that `record_use` has nothing to do.

    On S3, these two requests cost a sixth of the listing that `record_use` makes.
    """
    return is_used(backend) and backend.exists(_OWNER)


def is_used(backend: Backend) -> bool:
    """Return whether the repository is recorded as having had log."""
    return backend.exists(_USED)


def record_wipe(backend: Backend) -> None:
    """Record that the repository has lost its earlier files."""
    with contextlib.suppress(FileExistsError):
        backend.create(_WIPED, b"This repository has lost its earlier files.\n")


def is_wiped(backend: Backend) -> bool:
    """Return whether such a loss is recorded, and no operator has accepted it yet."""
    return backend.exists(_WIPED)


def accept_wipe(backend: Backend, history: History) -> None:
    """Delete the record of such a loss. Without one, this needs no permission to delete."""
    record_use(backend, history)  # A leader that has not noticed the loss yet would record it without this.
    if is_wiped(backend):
        backend.remove(_WIPED)


def unused_history(files: Files, repo: str) -> History | None:
    """Return the owner's history if it claimed the repository at its first start, but stored no data.

    Returns None if there is log or a backup, and also for a repository that was used and has lost its files.
    """
    listed = files.list(f"{repo}/{names.CLAIM}")
    if names.CLAIM_USED in listed or names.CLAIM_OWNER not in listed:
        return None

    has_backups = any(has_content(files.list(f"{repo}/{folder}")) for folder in _TRACES_OF_BACKUPS)
    if has_backups or _has_log(files, repo):
        return None

    path = f"{repo}/{_OWNER}"
    claim = claim_format.decode(read_file(files, path), path)
    return claim.history if claim.is_first_start else None


def _has_log(files: Files, repo: str) -> bool:
    """Return whether wal/ has a segment, or a part that may hold a complete frame."""
    listed = files.list(f"{repo}/{names.WAL}")
    if any(map(names.parse_segment, listed)):
        return True
    return not all(_is_torn(files, f"{repo}/{names.WAL}/{name}") for name in listed if names.parse_part(name))


def _is_torn(files: Files, part: str) -> bool:
    """Return whether the writer of a part was killed before its first frame was complete."""
    try:
        data = read_file(files, part)
        return len(data) <= SEGMENT_HEADER_BYTES or intact_frames(data, part).bytes <= SEGMENT_HEADER_BYTES
    except Corrupt, FileNotFoundError:  # it may have held log, so an ordinary restore must decide
        return False


def _first_timeline(history: History) -> History:
    return History(history.cluster_id, history.records[:1])
