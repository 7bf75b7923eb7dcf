"""The table of locations. Puts every location before each caller that asks whether it is used."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

from neumann.backends import creation_mark
from neumann.backends.router import Backends
from neumann.backup.archive import backups_only, claim
from neumann.backup.archive.writer import ensure_history
from neumann.backup.data_directory.adopt import Fork, empty_base, rebase
from neumann.backup.files.contents import contents_of, is_used
from neumann.errors import NeumannError
from neumann.format import claim as claim_format
from neumann.format import history, manifest, names
from neumann.format.manifest import Manifest
from neumann.format.segment import SegmentHeader, encode_header
from neumann.remedy import NO_FLAGS, using_flags
from tests.outcomes.harness import Case, Question, refusal
from tests.sim.disk import SimDisk
from tests.support.histories import make_env
from tests.support.memory_backend import FILE_SYSTEM, OBJECT_STORE, MemoryBackend, Storage

LEGEND = """\
May an archive or a cluster begin at this location?

The cluster has the timelines 1, 2 and 3, each restored from the one before. The facts of a location are:

    log       The one file in wal/: the history file of timeline 1 (`first`) or 3 (`later`), a `part` or
              a `segment` of timeline 1, or another cluster's history file.
    backup    Whose backup it has.
    claim     Who has claimed it: the cluster at its `first` start, or on a `restored` timeline, or another
              cluster. `used` is the first start's claim, with the record that the repository has had log.
    kind      A directory may be a mount point without its volume, and a bucket cannot.
    records   Whether it has other records, as after an interrupted copy.
    mark      The file of `repo-create`: as `0.17` wrote it, `used`, or unused. An unused one is `old` or
              `new`: from before or after the cluster last archived here.

The last question has other facts. `fork` says whether timeline 2 was meant to keep all writes (`latest`), and
`leader` whether it uploads for the first time. `wal` is the one file there: a history file under the name of
timeline 2, which is its `own`, `corrupt`, or has the records of a disk `copy` or of another cluster; the
marker of a `backups-only` copy; or a segment that shows that timeline 1 has `continued` after the fork.

No combination is left out, because a wipe or an interrupted copy can leave any of these files.
"""

type Files = Mapping[str, bytes]

ARCHIVED_NS = 100
"""When the cluster last archived log here."""

FIRST = empty_base("n1", "", b"s" * 16, now_ns=1, cluster_id=b"1" * 16, random64=1, block_bytes=4096)
FOREIGN = empty_base("n1", "", b"s" * 16, now_ns=1, cluster_id=b"2" * 16, random64=2, block_bytes=4096)
RESTORED = rebase(FIRST, Fork("restore"), FIRST.configuration.members[0], now_ns=2, random64=3)
LATER = rebase(RESTORED, Fork("restore"), FIRST.configuration.members[0], now_ns=3, random64=4)

# --- the locations -------------------------------------------------------------------------------


def written_by(*steps: Callable[[MemoryBackend], object]) -> Files:
    """Return the files that these steps write to an empty location."""
    backend = MemoryBackend()
    for step in steps:
        step(backend)
    return backend.storage.objects


def history_file(state: Manifest) -> Files:
    return {f"wal/{names.history_name(state.history.timeline)}": history.encode(state.history)}


def log_file(state: Manifest, suffix: str = "", first_index: int = 1) -> Files:
    timeline = state.history.timeline
    header = SegmentHeader(state.history.cluster_id, timeline, first_index, 0, 0)
    return {f"wal/{names.segment_name(timeline, first_index)}{suffix}": encode_header(header)}


def backup_of(state: Manifest) -> Files:
    return {f"snapshots/{state.snapshot_id}/manifest": manifest.encode(state)}


FACTS: dict[str, dict[str, Files]] = {
    "log": {
        "none": {},
        "first": history_file(FIRST),
        "later": history_file(LATER),
        "part": log_file(FIRST, names.PART),
        "segment": log_file(FIRST),
        "foreign": history_file(FOREIGN),
    },
    "backup": {"none": {}, "own": backup_of(FIRST), "foreign": backup_of(FOREIGN)},
    "claim": {
        "none": {},
        "first": written_by(partial(claim.acquire, history=FIRST.history, is_new=True)),
        "restored": written_by(partial(claim.acquire, history=RESTORED.history, is_new=True)),
        "used": written_by(
            partial(claim.acquire, history=FIRST.history, is_new=True),
            partial(claim.record_use, history=FIRST.history),
        ),
        "foreign": written_by(partial(claim.acquire, history=FOREIGN.history, is_new=True)),
    },
    "kind": {"directory": {}, "bucket": {}},
    "records": {"none": {}, "some": {"records/log/extent.json": b"{}"}},
    "mark": {
        "none": {},
        "0.17": {names.CREATED: b"This is a repository of neumann's backups.\n"},
        "old": written_by(partial(creation_mark.create, now_ns=ARCHIVED_NS - 1)),
        "new": written_by(partial(creation_mark.create, now_ns=ARCHIVED_NS + 1)),
        "used": written_by(partial(creation_mark.create, now_ns=1), creation_mark.use),
    },
}


def location_of(case: Case) -> MemoryBackend:
    objects = {key: data for fact, value in case.items() for key, data in FACTS[fact][value].items()}
    capabilities = FILE_SYSTEM if case["kind"] == "directory" else OBJECT_STORE
    return MemoryBackend(storage=Storage(objects), capabilities=capabilities)


# --- the callers ---------------------------------------------------------------------------------

_DISK = SimDisk()
_ENV = make_env(_DISK)


def mounted(location: MemoryBackend) -> Backends:
    backends = Backends(_DISK)
    backends.mount(location)
    return backends


def empty_start(case: Case) -> str:
    location = location_of(case)
    contents = contents_of(replace(_ENV, backends=mounted(location)), location.location, key_file="")
    return contents.name.lower().replace("_", " ")


def init_cluster(case: Case) -> str:
    location = location_of(case)
    return "used" if is_used(mounted(location), location.location) else "unused"


def upload(state: Manifest, case: Case, **known: object) -> str:
    return ensure_at(location_of(case), state, **known)


def upload_beside(case: Case) -> str:
    """Return what timeline 2 does in a directory that has only the file that `wal` describes."""
    reason = history.LATEST_BY_OPERATOR if case["fork"] == "latest" else "restore"
    fork = partial(rebase, fork=Fork(reason), member=FIRST.configuration.members[0], random64=3)
    state = fork(FIRST, now_ns=2)
    [path] = history_file(state)

    files = {
        "own": history_file(state),
        "corrupt": {path: b"garbage"},
        "copy": history_file(fork(FIRST, now_ns=3)),
        "foreign": history_file(fork(FOREIGN, now_ns=2)),
        "backups-only": written_by(partial(backups_only.start, history=FIRST.history)),
        "continued": log_file(FIRST, first_index=9),
    }[case["wal"]]
    location = MemoryBackend(storage=Storage(dict(files)), capabilities=FILE_SYSTEM)
    return ensure_at(location, state, is_new=case["leader"] == "new")


def ensure_at(location: MemoryBackend, state: Manifest, **known: object) -> str:
    """Return what a leader on the timeline of `state` writes, in that order, and deletes, and its refusal."""
    before, after = dict(location.storage.objects), location.storage.objects
    try:
        with using_flags(NO_FLAGS):
            has_written = ensure_history(location, state.history, **known)
        outcomes = [] if has_written else ["continues"]
    except NeumannError as error:
        outcomes = [refusal(error)]

    if written := [describe(path, data) for path, data in after.items() if data != before.get(path)]:
        outcomes.append(f"writes {', '.join(written)}")
    outcomes += [f"deletes {describe(path, data)}" for path, data in before.items() if path not in after]
    return "; ".join(outcomes)


def describe(path: str, data: bytes) -> str:
    """Return a short name for a file. A `first claim` lets the next start continue from the empty state."""
    name = path.rpartition("/")[2]
    if name == names.CLAIM_OWNER:
        return "first claim" if claim_format.decode(data, path).is_first_start else "claim"
    timeline = names.parse_history(name)
    return f"history {timeline.counter}" if timeline else name


# A leader does not read the other records, and leaving them out halves the time.
_LEADER_FACTS = {fact: values for fact, values in FACTS.items() if fact != "records"}

QUESTIONS = [
    Question("What does a start without a data directory find here?", FACTS, empty_start),
    Question("Is this location used, so that init-cluster refuses it?", FACTS, init_cluster),
    Question(
        "May timeline 1 upload for the first time?",
        _LEADER_FACTS,
        partial(upload, FIRST, is_new=True, archived_ns=0),
    ),
    Question(
        "May timeline 2 upload for the first time?",
        _LEADER_FACTS,
        partial(upload, RESTORED, is_new=True, archived_ns=0),
    ),
    Question(
        "May timeline 1 continue, if it has archived here?",
        _LEADER_FACTS,
        partial(upload, FIRST, archived_ns=ARCHIVED_NS),
    ),
    Question(
        "May timeline 2 continue, if it has archived here?",
        _LEADER_FACTS,
        partial(upload, RESTORED, archived_ns=ARCHIVED_NS),
    ),
    Question(
        "May timeline 2 continue, if it has archived only elsewhere?",
        _LEADER_FACTS,
        partial(upload, RESTORED, was_used=False, archived_ns=0),
    ),
    Question(
        "May timeline 2 continue, if the caller cannot tell when it last archived, as in a probe?",
        _LEADER_FACTS,
        partial(upload, RESTORED),
    ),
    Question(
        "What does timeline 2 make of this file in a directory?",
        {
            "wal": ("own", "corrupt", "copy", "foreign", "backups-only", "continued"),
            "leader": ("new", "old"),
            "fork": ("latest", "rollback"),
        },
        upload_beside,
    ),
]
