"""Log time stays close to true time while clocks are wrong, and the log records when it does not.

*Log time* is the timestamp of a frame: the leader's wall clock, clamped to within a second of the median of
the voters' clocks. It never goes back. Each marker records how accurate log time was since the previous one,
so that a restore can refuse an unreliable target.

The tests run in a simulated cluster, a `World`, where `clock.skew_ns` sets a machine's clock ahead of true
time.
"""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from neumann.backup.restorable.clock_errors import TimeMark, find_stretches
from neumann.errors import NotLeader, OutcomeUnknown
from neumann.format.command import encode_put, pack_value
from neumann.format.special import Marker, decode
from tests.sim.keeping import form
from tests.sim.machine import Machine
from tests.sim.world import World

pytestmark = pytest.mark.integration

SECOND_NS = 1_000_000_000
DAY_NS, HOUR_NS = 86400 * SECOND_NS, 3600 * SECOND_NS
LIMIT_S = 30.0


def run(script: Callable[[World], Coroutine[Any, Any, None]], node_count: int = 3) -> None:
    """Run a script in a world whose clocks are right at first."""
    with World("log time", node_count=node_count) as world:
        for machine in world.machines:
            machine.clock.set_right()
        world.loop.run(script(world))


async def write_and_measure_lead(world: World) -> float:
    """Write a row through the leader, and return how many seconds its log time is ahead of true time."""
    process, node = world.leading().running
    await process.call(node.write(encode_put("t", "k", pack_value(1)), timeout_s=LIMIT_S))
    assert node.replica is not None
    return (node.replica.state.time_ns - true_ns(world)) / SECOND_NS


def true_ns(world: World) -> int:
    """Return what a correct clock shows."""
    return world.machines[0].clock.true_ns()


def markers(machine: Machine) -> list[tuple[int, Marker]]:
    """Return (log time, marker) for each marker in the log that records the accuracy of log time."""
    _, node = machine.running
    replica = node.replica
    assert replica is not None
    frames = replica.wal.read_frames(replica.wal.base.index, replica.applier.applied_index)
    entries = [(frame.header.time_ns, decode(frame)) for frame in frames]
    return [(time_ns, entry) for time_ns, entry in entries if isinstance(entry, Marker) and entry.clocks]


def newest_marker(machine: Machine) -> Marker:
    _, marker = markers(machine)[-1]
    return marker


@pytest.mark.parametrize("skew_ns", [DAY_NS, -HOUR_NS])
def test_a_leader_s_wrong_clock_stays_out_of_the_log_while_its_followers_are_silent(skew_ns: int) -> None:
    """Bug: only clocks heard within an election timeout counted. After a stall of half a second the leader's
    clock decided alone, and log time was a day ahead for a day. A slow clock was not clamped at all."""

    async def script(world: World) -> None:
        leading = await form(world)
        await write_and_measure_lead(world)
        leading.clock.skew_ns = skew_ns
        timeout_s = leading.config.raft.election_timeout_ms / 1000
        followers = [machine for machine in world.machines if machine is not leading]

        # Suspend the followers for 1.1, 1.2, ... election timeouts, until the leader steps down.
        for tenths in range(1, 10):
            for machine in followers:
                machine.running[0].stall()
            await asyncio.sleep(timeout_s + tenths * 0.1 * timeout_s)
            if world.leader() is None:  # It has noticed the silence.
                break

            # The leader frames a write before it hears from the followers again.
            pending_write = asyncio.create_task(write_and_measure_lead(world))
            await asyncio.sleep(0.01)
            for machine in followers:
                machine.running[0].resume()
            with contextlib.suppress(OutcomeUnknown, NotLeader):
                await pending_write

            await world.until(lambda: world.leader() is not None, LIMIT_S, "one leads")
            assert abs(await write_and_measure_lead(world)) <= 1.1

        assert tenths > 1, "none of the stalls was longer than an election timeout"

    run(script)


def test_clocks_that_were_all_wrong_are_noticed_when_they_are_set_right() -> None:
    async def script(world: World) -> None:
        for machine in world.machines:
            machine.clock.skew_ns = 2 * HOUR_NS
        leading = await form(world)
        assert await write_and_measure_lead(world) == pytest.approx(7200, abs=2)

        # All three clocks agree, so the marker cannot show an error.
        process, node = leading.running
        await process.call(node.snapshot(LIMIT_S))
        time_ns, last = markers(leading)[-1]
        assert last.time_error_ns(time_ns) < SECOND_NS
        assert last.clocks == 3

        # Once the clocks are corrected, the leader seals the segment and records the error.
        for machine in world.machines:
            await asyncio.sleep(0.5)
            machine.clock.set_right()
        await world.until(lambda: newest_marker(leading).seal, LIMIT_S, "a seal")
        await world.until(
            lambda: newest_marker(leading).time_error_ns(time_ns) > HOUR_NS, LIMIT_S, "it is said"
        )
        assert abs(newest_marker(leading).clock_ns - true_ns(world)) < SECOND_NS

    run(script)


@pytest.mark.parametrize("skew_ns", [DAY_NS, -HOUR_NS])
def test_one_voter_alone_reports_that_its_clock_stepped_and_when_time_is_right_again(skew_ns: int) -> None:
    async def script(world: World) -> None:
        machine = await form(world)
        process, node = machine.running
        await process.call(node.snapshot(LIMIT_S))
        count_before = len(markers(machine))

        # The step causes a seal that records its size.
        machine.clock.skew_ns = skew_ns
        await world.until(
            lambda: len(markers(machine)) > count_before, LIMIT_S, "a marker that nobody asked for"
        )
        _, marker = markers(machine)[count_before]
        assert marker.seal
        assert marker.spread_ns == pytest.approx(abs(skew_ns), abs=SECOND_NS)

        # Log time recovers from a slow clock. After a fast one it stays ahead, because it never goes back.
        machine.clock.set_right()
        if skew_ns < 0:
            await world.until(lambda: len(markers(machine)) > count_before + 1, LIMIT_S, "the step back")
            await world.until(lambda: not newest_marker(machine).spread_ns, LIMIT_S, "it is right again")
        assert abs(await write_and_measure_lead(world)) <= 1 or skew_ns > 0

    run(script, node_count=1)


def test_a_marker_between_a_step_and_the_next_tick_records_the_step() -> None:
    """Bug: that marker passed as reliable, and with it the time that the clock had skipped."""

    async def script(world: World) -> None:
        machine = await form(world)
        process, node = machine.running
        await process.call(node.snapshot(LIMIT_S))
        await write_and_measure_lead(world)

        machine.clock.skew_ns = DAY_NS
        await process.call(node.snapshot(LIMIT_S))

        in_an_hour_ns = true_ns(world) + HOUR_NS
        time_ns, marker = next(pair for pair in markers(machine) if pair[0] > in_an_hour_ns)
        assert marker.time_is_unreliable(time_ns)

    run(script, node_count=1)


@pytest.mark.parametrize(
    ("step_s", "gap_s", "node_count"),
    [(10, 1, 1), (10, 1, 3), (30, 15, 1), pytest.param(30, 15, 3, marks=pytest.mark.release)],
)
def test_a_time_that_two_steps_back_repeat_is_refused(node_count: int, step_s: int, gap_s: int) -> None:
    """Bug: an idle log had no marker for the second step, so a restore to that time lacked earlier writes."""

    async def script(world: World) -> None:
        def set_ahead(seconds: int) -> None:
            for machine in world.machines:
                machine.clock.skew_ns = seconds * SECOND_NS

        begun_ns = true_ns(world)
        set_ahead(2 * step_s)
        leading = await form(world)
        process, node = leading.running
        seals = {}

        def collect_seals() -> None:
            """Remember the seals that are in the log now, because snapshots drop the log before them."""
            seals.update((time_ns, marker) for time_ns, marker in markers(leading) if marker.seal)

        # Write while all clocks are two steps ahead.
        for _ in range(step_s):
            await asyncio.sleep(2)
            await write_and_measure_lead(world)
            await process.call(node.snapshot(LIMIT_S))
            collect_seals()

        # Set the clocks back in two steps, while the log is idle.
        set_ahead(step_s)
        await asyncio.sleep(gap_s)
        set_ahead(0)
        corrected_ns = true_ns(world)
        await asyncio.sleep(4 * step_s)
        collect_seals()

        # A restore finds one stretch of unreliable time, which covers the time after the second step.
        marks = [
            TimeMark(0, time_ns, seal.clock_ns, seal.time_error_ns(time_ns))
            for time_ns, seal in seals.items()
        ]
        [stretch] = find_stretches(marks, begun_ns)
        assert stretch.has(corrected_ns + SECOND_NS)
        assert not stretch.has(true_ns(world))

    run(script, node_count)


@pytest.mark.parametrize("skew_ns", [DAY_NS, -DAY_NS])
def test_a_pause_counts_elapsed_time_while_the_clock_jumps(skew_ns: int) -> None:
    """Bug: a pause ended immediately when the only node's clock jumped ahead, in the middle of a copy."""

    async def script(world: World) -> None:
        machine = await form(world)
        process, node = machine.running
        began_s = world.loop.time()

        await process.call(node.pause_writes(10.0))
        machine.clock.skew_ns = skew_ns

        assert node.replica is not None
        state = node.replica.state
        await world.until(lambda: state.pause is None, LIMIT_S, "it ends")
        assert world.loop.time() - began_s == pytest.approx(10.0, abs=0.5)

    run(script, node_count=1)
