"""The sessions that a node keeps for its writers over HTTP: their limits, and at most once under faults."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import replace

import pytest

from neumann.errors import BadInput, NeumannError, OutcomeUnknown, Paused, Unavailable
from neumann.format import command
from neumann.format.limits import SESSION_SERIALS_MAX, SESSIONS_MAX
from neumann.format.naming import Writer, read_naming
from neumann.node import named_writes
from neumann.node.forwarding import LEADER_WAIT_S
from neumann.node.named_writes import NAMES_MAX, OPENINGS_MAX
from neumann.storage.machine.outcome import Outcome, index_of
from tests.sim.formed import LIMIT_S, formed
from tests.sim.loop import ProcessDied
from tests.sim.settings import make_config
from tests.sim.world import World

pytestmark = pytest.mark.integration

IDLE_S, RENEWAL_S = 10.0, 25.0
"""Shorter than the real ones, because even an idle cluster takes time to simulate."""


class Site:
    """A formed cluster, and the follower that receives the writes."""

    def __init__(self, world):
        self.world = world
        self.run = world.loop.run
        self.leader = self.run(formed(world))
        self.follower = next(machine for machine in world.machines if machine is not self.leader)

    async def write(self, name, key="k", machine=None, timeout_s=10.0):
        process, node = (machine or self.follower).running
        put = command.put("t", key, command.pack_value(0))
        return index_of(*await process.call(node.named_writes.write(name, put, timeout_s)))

    def writers(self, *names) -> list[Writer | None]:
        """Write concurrently under these names, and return whose writes they are in the log."""
        indexes = self.together(map(self.write, names))
        log = self.log()
        named = dict(filter(None, map(read_naming, log.values()))) | {0: None}
        return [named[command.session_in(log[index])] for index in indexes]

    def together(self, coroutines):
        async def gather():
            return await asyncio.gather(*coroutines)

        return self.run(gather())

    def log(self):
        return {index: command.decode(raw) for index, raw in self.world.committed.model.commands.items()}

    def openings(self):
        return sum(plain[0] == command.OPEN for plain in self.log().values())

    def applied_keys(self):
        outcomes = self.world.committed.model.outcomes
        return Counter(key for at, (_, table, key, *_) in self.log().items() if table and not outcomes[at])

    def evict_all_sessions(self):
        process, node = self.leader.running
        self.together(process.call(node.write(command.encode_open())) for _ in range(SESSIONS_MAX))


def configure(*arguments):
    config = make_config(*arguments)
    return replace(config, limits=replace(config.limits, key_bytes_max=64))


@pytest.fixture
def site(request, monkeypatch):
    for name, seconds in {"IDLE_S": IDLE_S, "OPENINGS_WINDOW_S": IDLE_S, "RENEWAL_S": RENEWAL_S}.items():
        monkeypatch.setattr(named_writes, name, seconds)
    with World(request.node.name, configure=configure) as world:
        yield Site(world)


def test_a_long_run_renews_its_session_and_an_idle_one_ends(site):
    [first] = set(site.writers(*["job"] * 16))
    assert (first.name, site.openings()) == ("job", 1)
    for _ in range(4):
        site.run(asyncio.sleep(0.9 * IDLE_S))
        assert site.writers("job", "job") == [first, first]
    assert site.openings() == len(set(map(command.session_in, site.log().values())) - {0}) == 2
    site.run(asyncio.sleep(IDLE_S))
    [second] = site.writers("job")
    assert second.name == "job"
    assert second.run > first.run


def test_a_live_name_is_never_displaced_and_an_idle_one_frees_its_place(site):
    names = [f"job {number}" for number in range(NAMES_MAX)]
    writers = site.writers(*names)
    assert [writer.name for writer in writers] == names
    for _ in range(2):  # The second time, further openings would be allowed.
        site.run(asyncio.sleep(0.6 * IDLE_S))
        assert site.writers("late", *names) == [None, *writers]
    site.run(asyncio.sleep(IDLE_S))
    assert site.writers("late")[0].name == "late"


def test_an_evicted_session_is_replaced_within_the_limit_on_openings(site):
    first, second, *_ = site.writers(*map(str, range(OPENINGS_MAX - 1)))
    site.evict_all_sessions()
    assert site.writers(*["0"] * 16) == [first] * 16
    assert site.writers("1") == [None]
    assert site.openings() == SESSIONS_MAX + OPENINGS_MAX
    assert site.applied_keys() == {"k": OPENINGS_MAX + 16}
    for _ in range(2):
        site.run(asyncio.sleep(0.6 * IDLE_S))
        [latest] = site.writers("1")
    assert latest == second


def test_a_write_that_many_others_overtook_is_resent_and_applied_once(site):
    """Writes that wait for a leader look for it at different times, so they reach it out of order."""

    async def write_later(number):
        await asyncio.sleep(number / 2000)
        await site.write("job", str(number))

    site.writers("job")
    site.world.crash(site.leader)
    site.run(asyncio.sleep(0.2))
    count = 8 * SESSION_SERIALS_MAX
    site.together(map(write_later, range(count)))
    assert Outcome.SERIAL_FORGOTTEN in site.world.committed.model.outcomes.values()
    assert site.applied_keys() == dict.fromkeys(["k", *map(str, range(count))], 1)
    assert site.openings() == 1


def test_refused_writes_use_up_no_openings(site):
    process, node = site.leader.running
    for number in range(OPENINGS_MAX + 1):
        with pytest.raises(BadInput):
            site.run(site.write(f"job {number}", key="too long" * 10))
    site.run(process.call(node.pause_writes()))
    for _ in range(OPENINGS_MAX + 1):
        with pytest.raises(Paused):
            site.run(site.write("job"))
    site.run(process.call(node.resume_writes()))
    assert site.openings() == 0
    assert site.writers("job")[0].name == "job"


def test_a_name_above_the_limit_on_keys_is_tried_once(site):
    assert [site.writers("x" * 100) for _ in range(3)] == [[None]] * 3
    assert site.openings() == 1


def test_a_name_does_not_prolong_the_wait_for_a_leader(site):
    for machine in site.world.machines:
        if machine is not site.follower:
            site.world.crash(machine)
    site.run(asyncio.sleep(2))
    for timeout_s in (1.0, 60.0):
        begun_s = site.world.loop.time()
        with pytest.raises(Unavailable):
            site.run(site.write("job", timeout_s=timeout_s))
        assert site.world.loop.time() - begun_s == pytest.approx(min(timeout_s, LEADER_WAIT_S), abs=0.2)


@pytest.mark.parametrize("seed", range(2))
def test_no_write_is_applied_twice_while_leaders_crash(site, seed):
    world, random = site.world, site.world.random("writers")
    allowed = {}

    async def client(number):
        for step in range(100):
            key = f"{number}/{step}"
            machine = random.choice([machine for machine in world.machines if machine.node is not None])
            allowed[key] = (0, 1)
            try:
                with suppress(OutcomeUnknown, ProcessDied):
                    await site.write(f"job {step // 10}", key, machine, random.choice((0.02, 2.0)))
                    allowed[key] = (1,)
            except NeumannError:
                allowed[key] = (0,)

    async def crash_leaders():
        for _ in range(4):
            await asyncio.sleep(random.uniform(0.05, 0.3))
            await world.until(lambda: world.leader() is not None, LIMIT_S, "a leader")
            world.crash(leader := world.leading())
            await world.start(leader)

    site.together([crash_leaders(), *map(client, range(6))])
    site.run(world.until(world.is_converged, LIMIT_S, "all replicas equal"))
    applied = site.applied_keys()
    assert [key for key, counts in allowed.items() if applied[key] not in counts] == []
    assert {(0, 1), (1,)} <= set(allowed.values())
