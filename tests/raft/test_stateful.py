"""A cluster as a state machine that hypothesis drives. hypothesis makes each failure as short as it can.

The checker looks after every input (checker.py). test_chaos.py goes deeper with plain seeds; here a failure
is a few readable lines.
"""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    precondition,
    rule,
    run_state_machine_as_test,
)

from neumann.format.ids import LEARNER, VOTER, Configuration
from tests.campaigns.mutations.plant import planted
from tests.campaigns.mutations.table import MUTATIONS
from tests.raft.disk import members
from tests.raft.harness import ELECTION_TICKS, World
from tests.raft.recovering import recover

GENERATE = (Phase.generate,)
POSITIONS = st.integers(0, 4)


class Cluster(RuleBasedStateMachine):
    """A few voters, and nodes that are in no configuration yet. No disk loses what was synced."""

    world: World

    @initialize(shape=st.sampled_from([("abc", "d"), ("abcde", ""), ("ab", "c"), ("a", "bc")]))
    def begin(self, shape: tuple[str, str]) -> None:
        self.world = World(shape[0], blank=shape[1], bytes_in_flight_max=600, append_bytes_max=400)

    def name(self, position: int) -> str:
        names = sorted(self.world.nodes)
        return names[position % len(names)]

    def up(self, position: int) -> str | None:
        name = self.name(position)
        return name if self.world.nodes[name].core is not None else None

    @property
    def leaders(self) -> list[str]:
        return [node.name for node in self.world.running if node.up.role == "leader"]

    @rule(position=POSITIONS, count=st.sampled_from([1, 2, ELECTION_TICKS, 2 * ELECTION_TICKS]))
    def ticks(self, position: int, count: int) -> None:
        name = self.up(position)
        for _ in range(count if name else 0):
            self.world.tick(name or "")

    @precondition(lambda self: self.world.packets)
    @rule(position=st.integers(0, 40), count=st.integers(1, 6), keep=st.booleans())
    def deliver(self, position: int, count: int, keep: bool) -> None:
        for _ in range(count):
            if self.world.packets:
                self.world.deliver(position % len(self.world.packets), keep)

    @precondition(lambda self: self.world.packets)
    @rule(position=st.integers(0, 40))
    def lose(self, position: int) -> None:
        del self.world.packets[position % len(self.world.packets)]

    @rule(position=POSITIONS, count=st.sampled_from([1, None]))
    def sync(self, position: int, count: int | None) -> None:
        if name := self.up(position):
            self.world.sync(name, count)

    @rule()
    def settle(self) -> None:
        self.world.settle()

    @rule(position=POSITIONS)
    def crash_or_start(self, position: int) -> None:
        name = self.name(position)
        if self.world.nodes[name].core is None:
            self.world.start(name)
        else:
            self.world.crash(name, keep=0.5)

    @rule(one=POSITIONS, other=POSITIONS)
    def cut(self, one: int, other: int) -> None:
        self.world.cut.add((self.name(one), self.name(other)))

    @rule()
    def heal(self) -> None:
        self.world.heal()

    @precondition(lambda self: self.leaders)
    @rule(position=POSITIONS, count=st.integers(1, 3))
    def propose(self, position: int, count: int) -> None:
        leader = self.leaders[position % len(self.leaders)]
        if not self.world[leader].transferring:
            self.world.propose(leader, count)

    @precondition(lambda self: self.leaders)
    @rule(position=POSITIONS)
    def read(self, position: int) -> None:
        self.world.read(self.leaders[position % len(self.leaders)])

    @precondition(lambda self: self.leaders)
    @rule(position=POSITIONS, other=POSITIONS)
    def change_members(self, position: int, other: int) -> None:
        leader = self.leaders[position % len(self.leaders)]
        core, name = self.world[leader], self.name(other)
        member = core.configuration.member(name)
        if core.configuration_pending or core.transferring:
            return
        if member is None:
            new = core.configuration.with_member(members("", name).members[0])
        elif member.role == LEARNER:
            if core.progress[name].match_index < core.commit_index:
                return  # a member that has not caught up must not be half of a majority
            new = core.configuration.with_member(member._replace(role=VOTER))
        elif len(core.configuration.voters) > 2:
            new = Configuration(core.configuration.without(name).members)
        else:
            return
        self.world.propose_special(leader, new)

    @precondition(lambda self: self.leaders)
    @rule(position=POSITIONS, other=POSITIONS)
    def transfer(self, position: int, other: int) -> None:
        leader = self.leaders[position % len(self.leaders)]
        others = [v for v in self.world[leader].configuration.voters if v != leader]
        if others:
            self.world.change(leader, lambda core: core.transfer_to(others[other % len(others)]))

    @rule(position=POSITIONS, compact=st.booleans())
    def snapshot(self, position: int, compact: bool) -> None:
        if name := self.up(position):
            self.world.apply(name)
            self.world.snapshot(name, compact)

    @rule(position=POSITIONS)
    def fetch(self, position: int) -> None:
        if name := self.up(position):
            self.world.fetch(name)

    def teardown(self) -> None:
        if hasattr(self, "world"):
            recover(self.world)


SETTINGS = settings(
    max_examples=25,
    stateful_step_count=60,
    deadline=None,
    suppress_health_check=list(HealthCheck),
)


def test_the_rules_hold_and_the_cluster_recovers() -> None:
    run_state_machine_as_test(Cluster, settings=SETTINGS)


@pytest.mark.integration
def test_it_finds_a_planted_bug() -> None:
    """Bug 7, planted: a leader counts entries that its own disk does not have yet.

    hypothesis also draws from the constants in all imported modules. So one seed finds other things when
    other tests run too.
    """
    (bug,) = [m for m in MUTATIONS if m.name == "a leader counts what it has written and not synced"]
    with planted(bug):
        assert any(_fails(number) for number in range(10))


def _fails(number: int) -> bool:
    seeded = seed(number)(type("Seeded", (Cluster,), {}))
    options = settings(
        SETTINGS,
        max_examples=1000,
        stateful_step_count=100,
        phases=GENERATE,
        database=None,
        derandomize=False,
    )
    try:
        run_state_machine_as_test(seeded, settings=options)
    except Exception:
        return True
    return False
