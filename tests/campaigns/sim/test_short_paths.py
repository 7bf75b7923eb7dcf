"""The simulation takes the short paths of the only member, and finds planted bugs in them."""

from dataclasses import replace

import pytest

from neumann.errors import BadInput, Corrupt
from neumann.format.change_page import ChangePage
from neumann.node.replica.context import Context
from neumann.node.replica.expiry import Expiry
from neumann.node.replica.replica import Replica
from tests.sim import scenario
from tests.sim.callers import SHORT_PATHS
from tests.sim.checkers.violation import Violation
from tests.sim.disk import SimFile
from tests.sim.formed import LIMIT_S
from tests.sim.keeping import form
from tests.sim.world import World
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration

SEEDS = [seed for seed in range(120) if scenario.begins_alone(seed)]


def run_all(*kinds):
    for seed in SEEDS:
        scenario.run(seed, kinds)


def test_a_store_takes_every_short_path_and_grows_into_a_cluster():
    counts = scenario.run(SEEDS[0], ("crash", "reset")).counts
    assert all(counts[name] for name in (*SHORT_PATHS, "grows")), counts


@pytest.mark.release("planted")
@pytest.mark.timeout(1800)
def test_a_lone_write_that_is_not_synced(monkeypatch):
    submit_lone = Replica.submit_lone

    def without_sync(*arguments):
        with monkeypatch.context() as patch:
            patch.setattr(SimFile, "sync", lambda self: None)
            submit_lone(*arguments)

    monkeypatch.setattr(Replica, "submit_lone", without_sync)
    with pytest.raises((Violation, Corrupt)):  # the node itself may notice the loss when it starts
        run_all("crash")


@pytest.mark.release("planted")
@pytest.mark.timeout(1800)
def test_a_read_without_a_round_before_the_log_is_applied(monkeypatch):
    monkeypatch.setattr(Context, "reads_alone", property(lambda self: self.raft.is_alone))
    with pytest.raises((Violation, BadInput), match=r"read revision|never so|in the future"):  # or a watch
        run_all("crash")


async def read_from_a_deposed_leader(world):
    """The store grows, and is then cut off from its peers, but not from the clients.

    Its long election timeout keeps it leading beside its successor. Random faults rarely cause that."""
    first, *others = world.machines
    await scenario.live_alone(world, ("reset",))
    first.config = replace(first.config, raft=replace(first.config.raft, election_timeout_ms=30_000))
    assert await form(world) is first
    await world.until(world.is_converged, LIMIT_S, "all replicas equal")
    for other in others:
        world.network.cut(first.name, other.name)
        world.network.cut(other.name, first.name)
    await world.until(lambda: world.leading() is not first, LIMIT_S, "another leader")
    writes = world.clients.acknowledged + 100
    await world.client(1, is_reader=False).run(lambda: world.clients.acknowledged >= writes)
    assert world.replica(first).leads
    reads = world.clients.reads + 100
    await world.client(2, is_reader=True).run(lambda: world.clients.reads >= reads)


@pytest.mark.parametrize("seed", [0, *in_release("planted", [1, 2])])
def test_a_read_without_a_round_after_the_growth(monkeypatch, seed):
    def simulate():
        with World(f"deposed/{seed}") as world:
            world.loop.run(read_from_a_deposed_leader(world), scenario.RUN_LIMIT_S)

    simulate()  # Without the bug, the deposed leader does no harm.
    monkeypatch.setattr(Context, "reads_alone", property(lambda self: self.leads))
    with pytest.raises(Violation, match=r"read revision|never so"):
        simulate()


@pytest.mark.release("planted")
@pytest.mark.timeout(1800)
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # locks held at the end
def test_a_restarted_store_that_is_ahead_of_its_faulty_clock(monkeypatch):
    due_of = Expiry._due_of

    def early(self, address, version, now_ns):
        due = due_of(self, address, version, now_ns)
        is_old = due and self._is_portless and due.revision <= self._start_index
        return due._replace(at_ns=due.at_ns - 200_000_000) if is_old else due

    monkeypatch.setattr(Expiry, "_due_of", early)
    with pytest.raises(Violation, match="expired after"):
        run_all("crash", "clock")


@pytest.mark.release("planted")
@pytest.mark.timeout(1800)
def test_a_cached_row_that_no_write_invalidates(monkeypatch):
    monkeypatch.setattr(ChangePage, "note", lambda self, *frame: None)
    with pytest.raises(Violation, match=r"read revision|never so"):
        run_all("crash")
