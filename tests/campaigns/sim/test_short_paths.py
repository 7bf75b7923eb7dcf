"""The simulation takes the fast paths of a single-node store, and finds bugs that are planted in them.

A node without peers needs no round of messages to confirm a read, syncs a lone write inline, and lets clients
cache rows. tests/sim/callers.py counts the uses of these `SHORT_PATHS`. Some seeds begin with such a node,
which later grows into a cluster. A Violation comes from the simulation's checkers, whose messages "read
revision" and "never so" report an outdated read and an outdated scan.
"""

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

pytestmark = pytest.mark.integration

SINGLE_NODE_SEEDS = [seed for seed in range(120) if scenario.begins_alone(seed)]


def run_single_node_seeds(*kinds):
    """Run the seeds under these kinds of faults. The first seed that fails raises its error."""
    for seed in SINGLE_NODE_SEEDS:
        scenario.run(seed, kinds)


@pytest.mark.release("campaigns")
def test_a_store_takes_every_short_path_and_grows_into_a_cluster():
    counts = scenario.run(SINGLE_NODE_SEEDS[0], ("crash", "reset")).counts

    never_happened = [name for name in (*SHORT_PATHS, "grows") if not counts[name]]
    assert not never_happened, counts


@pytest.mark.release("planted")
@pytest.mark.timeout(1800)
def test_a_lone_write_that_is_not_synced(monkeypatch):
    submit_lone = Replica.submit_lone

    def submit_without_sync(*arguments):
        with monkeypatch.context() as patch:
            patch.setattr(SimFile, "sync", lambda self: None)
            submit_lone(*arguments)

    monkeypatch.setattr(Replica, "submit_lone", submit_without_sync)

    with pytest.raises((Violation, Corrupt)):  # the node itself may notice the loss when it starts
        run_single_node_seeds("crash")


@pytest.mark.release("planted")
@pytest.mark.timeout(1800)
def test_a_read_without_a_round_before_the_log_is_applied(monkeypatch):
    monkeypatch.setattr(Context, "reads_alone", property(lambda self: self.raft.is_alone))

    # A watch may notice it first, and fail with "in the future".
    with pytest.raises((Violation, BadInput), match=r"read revision|never so|in the future"):
        run_single_node_seeds("crash")


async def read_from_a_deposed_leader(world):
    """Let clients read while a deposed leader, which began as a single node, still believes that it leads.

    Its long election timeout keeps it leading beside its successor. Random faults rarely cause that.
    """
    first, *others = world.machines
    await scenario.live_alone(world, ("reset",))
    first.config = replace(first.config, raft=replace(first.config.raft, election_timeout_ms=30_000))
    assert await form(world) is first
    await world.until(world.is_converged, LIMIT_S, "all replicas equal")

    # Cut it off from its peers, but not from the clients.
    for other in others:
        world.network.cut(first.name, other.name)
        world.network.cut(other.name, first.name)
    await world.until(lambda: world.leading() is not first, LIMIT_S, "another leader")

    # Write through the successor, and then read from any node.
    writes_goal = world.clients.acknowledged + 100
    await world.client(1, is_reader=False).run(lambda: world.clients.acknowledged >= writes_goal)
    assert world.replica(first).leads
    reads_goal = world.clients.reads + 100
    await world.client(2, is_reader=True).run(lambda: world.clients.reads >= reads_goal)


@pytest.mark.release("planted")
@pytest.mark.parametrize("seed", range(3))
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

    def due_too_early(self, address, version, now_ns):
        """Expire the rows from before the start of a node without ports 200 ms too early."""
        due = due_of(self, address, version, now_ns)
        if due and self._is_portless and due.revision <= self._start_index:
            return due._replace(at_ns=due.at_ns - 200_000_000)
        return due

    monkeypatch.setattr(Expiry, "_due_of", due_too_early)

    with pytest.raises(Violation, match="expired after"):
        run_single_node_seeds("crash", "clock")


@pytest.mark.release("planted")
@pytest.mark.timeout(1800)
def test_a_cached_row_that_no_write_invalidates(monkeypatch):
    monkeypatch.setattr(ChangePage, "note", lambda self, *frame: None)

    with pytest.raises(Violation, match=r"read revision|never so"):
        run_single_node_seeds("crash")
