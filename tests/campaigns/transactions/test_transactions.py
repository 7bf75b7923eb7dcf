"""Runs a few seeds of the transaction simulation, and checks that it finds planted bugs.

`scenario.run(seed)` simulates clients that contend for a few rows while the leader changes. It raises
Violation if a result is not strictly serializable, and otherwise returns a report that counts the events of
the run.

Transactions are optimistic: at the commit, the leader checks that no write has touched the ranges that they
read. Most planted bugs weaken that check.
"""

import asyncio
from collections import Counter
from dataclasses import replace

import pytest

from neumann.client.transactions.attempt import Found, TransactionAttempt
from neumann.client.writes import Update
from neumann.errors import ConditionFailed
from neumann.format.one_of import NO_PREFIXES
from neumann.node.replica.changes.ranges import Ranges
from neumann.node.replica.changes.written import AppliedWrites, ProposedWrites
from neumann.node.replica.replica import Replica
from tests.campaigns.transactions import scenario
from tests.campaigns.transactions.client import SimClient
from tests.campaigns.transactions.workload import Workload
from tests.sim.checkers.violation import Violation
from tests.sim.keeping import form
from tests.sim.world import World

pytestmark = pytest.mark.integration

SEEDS = 400
"""How many seeds may be tried to find a planted bug."""


@pytest.mark.release("campaigns")
def test_seeds_pass_and_repeat():
    reports = [scenario.run(seed) for seed in range(4)]
    assert scenario.run(0) == reports[0]

    # Every kind of event must occur. Any change of the product moves the rare ones to other seeds, so run
    # more seeds until they have. Adding Counters drops counts of zero.
    totals = sum((Counter(report.counts) for report in reports), Counter())
    for seed in range(4, 20):
        if not totals.keys() >= set(scenario.EVENTS):
            totals += Counter(scenario.run(seed).counts)
    assert totals.keys() >= set(scenario.EVENTS)


def ignore_writes_in_flight(monkeypatch):
    """The check overlooks writes that are proposed, but not applied yet."""
    monkeypatch.setattr(ProposedWrites, "touch", lambda self, order, bounds: False)


def ignore_deletes(monkeypatch):
    """The check overlooks deletes."""
    decode = AppliedWrites._decode
    monkeypatch.setattr(
        AppliedWrites, "_decode", lambda self: [(row, put) for row, put in decode(self) if put]
    )


def ignore_new_matches(monkeypatch):
    """A `find` protects only the rows that it returned, and not its query."""
    ranges = Found.ranges
    monkeypatch.setattr(Found, "ranges", lambda self: ranges(self)[len(self.one_of) or 1 :])


def ignore_returned_rows(monkeypatch):
    """A `find` protects only its query, and not the rows that it returned."""
    monkeypatch.setattr(Found, "ranges", lambda self: self.one_of.queries(self.query))


def check_only_the_first_value(monkeypatch):
    """A `find` with `one_of` protects the query for only its first value."""
    ranges = Found.ranges
    monkeypatch.setattr(Found, "ranges", lambda self: ranges(replace(self, one_of=NO_PREFIXES)))


def check_too_early(monkeypatch):
    """A leader accepts commits before it has applied the entries of earlier terms."""
    monkeypatch.setattr(
        Replica, "is_settled", property(lambda self: not self.has_ended and self.raft.role == "leader")
    )


def shorten_an_enclosing_range(monkeypatch):
    """A range that is merged with one inside it ends where the inner one does."""
    monkeypatch.setattr(
        "neumann.node.replica.changes.ranges.max", lambda outer_end, inner_end: inner_end, raising=False
    )


def trust_missing_history(monkeypatch):
    """The check passes over changes that the node no longer remembers."""
    advance = Ranges.advance

    def advance_over_gap(self, changes, *limit):
        self.since = max(self.since, changes.begin)
        return advance(self, changes, *limit)

    monkeypatch.setattr(Ranges, "advance", advance_over_gap)


def trust_refusal_of_resent_commit(monkeypatch):
    """The client believes the refusal of a resent commit, although its first copy may have been applied."""
    call = SimClient.send

    async def send(self, address, method, params):
        if method == "write" and b"void" in params[0]:  # as if the client had raised the refusal
            raise ConditionFailed("refused")
        return await call(self, address, method, params)

    monkeypatch.setattr(SimClient, "send", send)


def skip_the_round_of_the_first_get(monkeypatch):
    """Even the first get of an attempt skips the quorum round, and may be stale."""
    monkeypatch.setattr(TransactionAttempt, "_may_read_stale", lambda self: True)


def trust_stale_gets(monkeypatch):
    """A run that returns or raises after nothing but gets is not validated."""
    monkeypatch.setattr(TransactionAttempt, "_are_current", lambda self, rows: True)


def trust_the_stale_read_of_an_update(monkeypatch):
    """An update raises the exception or the refusal that an outdated row has caused."""

    async def never(self):
        return False

    monkeypatch.setattr(Update, "was_outdated", never)


# Only seeds with a special kind of reads find these bugs reliably.
SEEDS_BY_BUG = {
    skip_the_round_of_the_first_get: scenario.GETTING_SEEDS[:50],
    trust_stale_gets: scenario.GETTING_SEEDS[:50],
    shorten_an_enclosing_range: scenario.NESTING_SEEDS[:10],
}


@pytest.mark.release("planted")
@pytest.mark.parametrize(
    ("plant", "symptom"),
    [
        (ignore_writes_in_flight, "not serializable"),
        (ignore_deletes, "not serializable"),
        (ignore_new_matches, "not serializable"),
        (check_only_the_first_value, "not serializable"),
        (ignore_returned_rows, "not serializable"),
        (shorten_an_enclosing_range, "not serializable"),
        (trust_missing_history, "not serializable"),
        (skip_the_round_of_the_first_get, "not serializable"),
        (trust_stale_gets, "not serializable"),
        (trust_the_stale_read_of_an_update, "not serializable"),
        # If the second run only reads, its caller is told that nothing was written.
        (trust_refusal_of_resent_commit, "applied twice|read; log"),
    ],
)
def test_a_planted_bug_is_found(monkeypatch, plant, symptom):
    """`symptom` matches the message with which some seed must fail."""
    plant(monkeypatch)

    with pytest.raises(Violation, match=symptom):
        for seed in SEEDS_BY_BUG.get(plant, range(SEEDS)):
            scenario.run(seed)


async def commit_to_new_leaders(world):
    """Each commit reaches a leader just after its election, while the log ends with uncommitted writes.

    Random faults rarely cause that."""
    await form(world)
    world.calm()
    workload = Workload(world, nests_ranges=True, only_gets=False)
    writer = SimClient(world, "writer", timeout_s=20.0)
    for machine in world.machines:
        machine.pace.slowness = 20

    class Overtaken(SimClient):
        """A client that holds its first commit back until there is a new leader, and sends it there."""

        is_first_commit = True

        async def send(self, address, method, params):
            if method == "write_if" and self.is_first_commit:
                self.is_first_commit = False
                address = await replace_the_leader()
            return await super().send(address, method, params)

    async def replace_the_leader():
        """Leave uncommitted writes in the followers' logs, and return the address of the next leader."""
        old = world.leading()
        others = [machine for machine in world.machines if machine is not old]
        # The followers still receive entries, but the leader no longer gets their acknowledgements.
        for other in others:
            world.network.cut(other.name, old.name)
        for _ in range(6):
            writes.create_task(workload.write(writer))

        while not (elected := [other for other in others if world.replica(other).raft.role == "leader"]):
            await asyncio.sleep(0.001)
        world.network.heal()
        return elected[0].address

    for number in range(8):
        await workload.write(writer)  # This lets the writer find the current leader.
        async with asyncio.TaskGroup() as writes:
            await workload.transact(Overtaken(world, f"c{number}", timeout_s=20.0))
        await world.until(world.is_converged, scenario.LIMIT_S, "all replicas equal")

    await workload.run(writer, (workload.queueing.work,), workload.queueing.is_drained)
    workload.check()


@pytest.mark.release("planted")
def test_a_leader_that_checks_too_early_is_found(monkeypatch):
    def simulate():
        for seed in range(3):
            with World(f"new leaders/{seed}", configure=scenario.configure) as world:
                world.loop.run(commit_to_new_leaders(world), 300.0)

    simulate()  # Without the bug, these commits do no harm.

    check_too_early(monkeypatch)
    with pytest.raises(Violation, match="not serializable"):
        simulate()
