"""The sessions that a node keeps for named writers over HTTP: their limits, and at most once under faults.

For each writer's name, the node opens a session (an "opening", which is an entry in the log), and records the
name in the log. A "run" is the series of writes under one name, until the name has been idle for IDLE_S. A
node keeps at most NAMES_MAX names, and makes at most OPENINGS_MAX openings in a time window. Beyond that, a
write succeeds without a name.

The tests run in a simulated cluster (`World`), in which sleeps take virtual time.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import replace

import pytest

from neumann.errors import BadInput, NeumannError, OutcomeUnknown, Paused, Unavailable
from neumann.format import command
from neumann.format.limits import SESSION_SERIALS_MAX, SESSIONS_MAX
from neumann.format.naming import ProgramRun, read_naming
from neumann.node import named_writes
from neumann.node.forwarding import LEADER_WAIT_S
from neumann.node.named_writes import NAMES_MAX, OPENINGS_MAX
from neumann.storage.machine.outcome import Outcome, index_of
from tests.sim.formed import LIMIT_S, formed
from tests.sim.loop import ProcessDied
from tests.sim.settings import make_config
from tests.sim.world import World

pytestmark = pytest.mark.integration

# Both are shorter than the real ones, because even an idle cluster takes time to simulate.
IDLE_S = 10.0
RENEWAL_S = 25.0
NO_SESSION = 0


class Site:
    """A formed cluster, and the follower that receives the writes."""

    def __init__(self, world):
        self.world = world
        self.run = world.loop.run
        self.leader = self.run(formed(world))
        self.follower = next(machine for machine in world.machines if machine is not self.leader)

    async def write(self, name, key="k", machine=None, timeout_s=10.0):
        """Write a row under this writer's name, by default through the follower, and return its index."""
        process, node = (machine or self.follower).running
        put = command.put("t", key, command.pack_value(0))
        return index_of(*await process.call(node.named_writes.write(name, put, timeout_s)))

    def write_as(self, *names) -> list[ProgramRun | None]:
        """Write concurrently under these names, and return each write's writer in the log, or None."""
        indexes = self.run_concurrently(map(self.write, names))
        log = self.log()
        namings = filter(None, map(read_naming, log.values()))
        writer_of_session = dict(namings) | {NO_SESSION: None}
        return [writer_of_session[command.session_in(log[index])] for index in indexes]

    def run_concurrently(self, coroutines):
        async def gather():
            return await asyncio.gather(*coroutines)

        return self.run(gather())

    def log(self):
        """Return the committed commands, decoded, by index."""
        return {index: command.decode(raw) for index, raw in self.world.committed.model.commands.items()}

    def count_openings(self):
        return sum(decoded[0] == command.OPEN for decoded in self.log().values())

    def applied_keys(self):
        """Return how often each key was written successfully."""
        outcomes = self.world.committed.model.outcomes
        return Counter(
            key
            for index, (_, table, key, *_) in self.log().items()
            if table and outcomes[index] == Outcome.APPLIED
        )

    def evict_all_sessions(self):
        """Open so many sessions that the store drops all earlier ones."""
        process, node = self.leader.running
        self.run_concurrently(process.call(node.write(command.encode_open())) for _ in range(SESSIONS_MAX))


def configure(*arguments):
    config = make_config(*arguments)
    return replace(config, limits=replace(config.limits, key_bytes_max=64))


@pytest.fixture
def site(request, monkeypatch):
    """A simulated cluster with the short timers above, and a limit of 64 bytes on keys."""
    for name, seconds in {"IDLE_S": IDLE_S, "OPENINGS_WINDOW_S": IDLE_S, "RENEWAL_S": RENEWAL_S}.items():
        monkeypatch.setattr(named_writes, name, seconds)
    with World(request.node.name, configure=configure) as world:
        yield Site(world)


def test_a_long_run_renews_its_session_and_an_idle_one_ends(site):
    [first] = set(site.write_as(*["job"] * 16))
    assert first.name == "job"
    assert site.count_openings() == 1

    # The run continues for longer than RENEWAL_S, so it moves to a second session.
    for _ in range(4):
        site.run(asyncio.sleep(0.9 * IDLE_S))
        assert site.write_as("job", "job") == [first, first]
    sessions = set(map(command.session_in, site.log().values())) - {NO_SESSION}
    assert len(sessions) == 2
    assert site.count_openings() == 2

    # After an idle period, the same name starts a new run.
    site.run(asyncio.sleep(IDLE_S))
    [second] = site.write_as("job")
    assert second.name == "job"
    assert second.run > first.run


def test_a_live_name_is_never_displaced_and_an_idle_one_frees_its_place(site):
    names = [f"job {number}" for number in range(NAMES_MAX)]
    known_writers = site.write_as(*names)
    assert [writer.name for writer in known_writers] == names

    # While all names are in use, a further writer stays anonymous.
    for _ in range(2):  # The second time, further openings would be allowed.
        site.run(asyncio.sleep(0.6 * IDLE_S))
        assert site.write_as("late", *names) == [None, *known_writers]

    # Once they are idle, it gets its name.
    site.run(asyncio.sleep(IDLE_S))
    assert site.write_as("late")[0].name == "late"


def test_an_evicted_session_is_replaced_within_the_limit_on_openings(site):
    # Leave one opening, and let the store forget all sessions.
    first, second, *_ = site.write_as(*map(str, range(OPENINGS_MAX - 1)))
    site.evict_all_sessions()

    # Writer "0" uses the last opening, so writer "1" stays anonymous. Each write is applied once.
    assert site.write_as(*["0"] * 16) == [first] * 16
    assert site.write_as("1") == [None]
    assert site.count_openings() == SESSIONS_MAX + OPENINGS_MAX
    assert site.applied_keys() == {"k": OPENINGS_MAX + 16}

    # After the window for openings has passed, writer "1" continues its run.
    for _ in range(2):
        site.run(asyncio.sleep(0.6 * IDLE_S))
        [latest] = site.write_as("1")
    assert latest == second


def test_a_write_that_many_others_overtook_is_resent_and_applied_once(site):
    """Writes that wait for a leader look for it at different times, so they reach it out of order."""

    async def write_later(number):
        await asyncio.sleep(number / 2000)
        await site.write("job", str(number))

    site.write_as("job")
    site.world.crash(site.leader)
    site.run(asyncio.sleep(0.2))

    count = 8 * SESSION_SERIALS_MAX
    site.run_concurrently(map(write_later, range(count)))

    assert Outcome.SERIAL_FORGOTTEN in site.world.committed.model.outcomes.values()
    assert site.applied_keys() == dict.fromkeys(["k", *map(str, range(count))], 1)
    assert site.count_openings() == 1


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
    assert site.count_openings() == 0
    assert site.write_as("job")[0].name == "job"


def test_a_name_above_the_limit_on_keys_is_tried_once(site):
    name_above_the_limit = "x" * 100

    for _ in range(3):
        assert site.write_as(name_above_the_limit) == [None]

    assert site.count_openings() == 1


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
    world = site.world
    random = world.random("writers")
    # For each key, how often it may be applied: once if acknowledged, never if refused, and otherwise either.
    allowed_counts = {}

    async def client(number):
        for step in range(100):
            key = f"{number}/{step}"
            machine = random.choice([machine for machine in world.machines if machine.node is not None])
            allowed_counts[key] = (0, 1)
            try:
                with suppress(OutcomeUnknown, ProcessDied):
                    await site.write(f"job {step // 10}", key, machine, random.choice((0.02, 2.0)))
                    allowed_counts[key] = (1,)
            except NeumannError:
                allowed_counts[key] = (0,)

    async def crash_leaders():
        for _ in range(4):
            await asyncio.sleep(random.uniform(0.05, 0.3))
            await world.until(lambda: world.leader() is not None, LIMIT_S, "a leader")
            leader = world.leading()
            world.crash(leader)
            await world.start(leader)

    site.run_concurrently([crash_leaders(), *map(client, range(6))])
    site.run(world.until(world.is_converged, LIMIT_S, "all replicas equal"))

    applied = site.applied_keys()
    assert [key for key, counts in allowed_counts.items() if applied[key] not in counts] == []
    assert {(0, 1), (1,)} <= set(allowed_counts.values()), "both unknown and acknowledged outcomes occurred"
