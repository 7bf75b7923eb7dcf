"""One cluster claims an empty repository, and an unused claim differs from a repository that lost its files.

The *claim* consists of two files: OWNER, which is created before any other upload, and USED, which follows
the first upload of log. If a claim is unused, `unused_history` returns the owner's history, and a new start
may continue that empty cluster. `ensure_history` is a cluster's first contact with its repository.
"""

import asyncio
import contextlib

import pytest

from neumann.backends.router import Backends
from neumann.backup.archive import claim
from neumann.backup.archive.ownership import owners_of
from neumann.backup.archive.writer import ensure_history
from neumann.backup.data_directory.adopt import INDEX_JUMP, Fork, empty_base, rebase
from neumann.errors import Corrupt, WrongHistory
from neumann.format import manifest
from tests.node.protection.simulated import for_bucket_and_directory, new_history, simulated
from tests.sim.disk import SimDisk
from tests.support.memory_backend import OBJECT_STORE, MemoryBackend, Storage

OWNER = "records/claim/owner"
USED = "records/claim/used"


def unused_history(backend):
    files = Backends(SimDisk())
    files.mount(backend)
    return claim.unused_history(files, backend.location)


def backend_on(storage, kind=OBJECT_STORE):
    return MemoryBackend(storage=storage, capabilities=kind)


def race(kind, overtaken_at):
    """Run a whole second start just before request number `overtaken_at` of a first start.

    Returns the storage, and the histories of the starts that succeeded.
    """
    storage = Storage()
    winners = []

    def start(history):
        with contextlib.suppress(WrongHistory):
            ensure_history(backend_on(storage, kind), history, is_new=True)
            winners.append(history)

    def overtake(*_):
        if storage.requests.total() == overtaken_at:
            storage.on_request = None
            start(new_history(2))

    storage.on_request = overtake
    start(new_history(1))
    return storage, winners


@for_bucket_and_directory
def test_the_loser_of_two_first_starts_uploads_nothing(kind):
    undisturbed, _ = race(kind, overtaken_at=None)
    request_count = undisturbed.requests.total()
    assert request_count > 0

    for request in range(request_count):
        storage, [winner] = race(kind, overtaken_at=request)

        winner_alone = Storage()
        ensure_history(backend_on(winner_alone, kind), winner, is_new=True)
        assert storage.objects == winner_alone.objects


def test_a_claim_that_the_owner_recreates_in_an_emptied_bucket_is_not_unused():
    storage = Storage()
    backend = backend_on(storage)
    ensure_history(backend, new_history(1), is_new=True)
    assert unused_history(backend) == new_history(1)

    storage.objects.clear()
    ensure_history(backend, new_history(1))

    assert OWNER in storage.objects
    assert unused_history(backend) is None


@pytest.mark.parametrize("trace", ["snapshots/1-1/manifest", "tables/00.table", "records/backup/1-1.json"])
def test_a_claim_beside_any_trace_of_a_backup_is_not_unused(trace):
    """An operator's backup does not record a use. An empty store must not take the place of its rows."""
    storage = Storage()
    backend = backend_on(storage)
    ensure_history(backend, new_history(1), is_new=True)
    assert unused_history(backend) == new_history(1)

    backend.write(trace, b"what is left of a backup")

    assert unused_history(backend) is None


def test_the_index_jump_after_an_empty_state_counts_from_its_creation():
    """Counted from 1970, a few killed starts would push revisions beyond what a JSON number holds."""
    now_ns = 1_800_000_000 * 10**9
    empty = empty_base("n1", "", b"s" * 16, now_ns, b"c" * 16, 1, 4096)

    continued = rebase(empty, Fork("continued"), empty.configuration.members[0], now_ns=now_ns, random64=2)

    # A fork normally adds the time that has passed to this minimum jump.
    assert continued.point.index == INDEX_JUMP


@for_bucket_and_directory
def test_a_leader_leaves_a_repository_with_only_another_clusters_backup_alone(kind):
    """Bug: only the log and the claim counted, so its log made that backup impossible to restore."""
    storage = Storage()
    backend = backend_on(storage, kind)
    other = empty_base("n1", "", b"s" * 16, 1, b"c" * 16, 1, 4096)
    backend.write(f"snapshots/{other.snapshot_id}/manifest", manifest.encode(other))
    before = dict(storage.objects)

    with pytest.raises(WrongHistory):
        ensure_history(backend, new_history(1), is_new=True)

    assert storage.objects == before


def test_a_history_file_in_cold_storage_does_not_hide_the_owner():
    """Bug: its error ended `expire` and `backup-delete`, although other files name the owner."""
    storage = Storage()
    backend = backend_on(storage)
    history = new_history(1)
    ensure_history(backend, history, is_new=True)

    storage.cold.update(key for key in storage.objects if key.endswith(".history"))

    assert storage.cold
    assert owners_of(backend) == {history.cluster_id}


def test_a_corrupt_claim_is_not_taken_over():
    storage = Storage({OWNER: b"garbage"})
    with pytest.raises(Corrupt):
        ensure_history(backend_on(storage), new_history(1), is_new=True)
    assert storage.objects == {OWNER: b"garbage"}


@pytest.mark.integration
@for_bucket_and_directory
@simulated
async def test_the_owner_recreates_a_missing_claim(cluster, kind):
    storage = await cluster.start(kind, nodes=3)
    owner = claim.read(backend_on(storage)).history

    del storage.objects[OWNER]
    del storage.objects[USED]
    await asyncio.sleep(90)

    assert claim.read(backend_on(storage)).history == owner
    assert USED in storage.objects
