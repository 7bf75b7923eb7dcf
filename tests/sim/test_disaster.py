"""The way back from a disaster in the simulated world; and its rule finds planted bugs."""

from __future__ import annotations

import asyncio

import pytest

from neumann.backup.restore.destination import RestorePlan
from neumann.backup.restore.execute import RestoreReport
from neumann.env.interfaces import Env
from neumann.errors import Unavailable
from neumann.format.command import encode_put, pack_value
from neumann.node.discovery import fencing
from tests.sim import disaster
from tests.sim.checkers.violation import Violation
from tests.sim.disaster import rejoin, strike
from tests.sim.keeping import form, keep_all_up
from tests.sim.world import World
from tests.support.restores import restore

pytestmark = pytest.mark.integration

LIMIT_S = 20.0
ARCHIVED_SEEDS = ("disaster/0", "disaster/8")


def _live_through(seed: str, rejoins: int | None = None) -> World:
    """`rejoins`: this one of the followers gives up its state, as asked, just before."""
    world = World(seed)
    assert world.is_archived, "choose another seed"

    async def script() -> None:
        for machine in world.machines:
            await world.start(machine)
        keeping = keep_all_up(world)
        await world.until(world.is_formed, LIMIT_S, "three voters and a leader")
        leading = world.leading()
        process, node = leading.running
        for key in range(60):
            raw = encode_put("registers", f"k{key % 7}", pack_value(key))
            world.clients.end_write(
                world.clients.begin_write(f"write {key}", raw), *await process.call(node.write(raw))
            )
        await process.call(node.archive_flush(LIMIT_S))
        world.is_calm = True
        if rejoins is not None:
            follower = [m for m in world.machines if m is not leading][rejoins]
            process, node = follower.running
            await process.call(node.rejoin())
        stale = await strike(world, world.random("what"))
        await asyncio.sleep(3.0)
        assert not world.is_formed()
        assert stale.is_stale
        await rejoin(world, stale)
        await world.until(world.is_formed, LIMIT_S, "three voters and a leader")
        await world.until(world.is_converged, LIMIT_S, "all replicas equal")
        world.finish_checks()
        for task in keeping:
            task.cancel()

    with world:
        world.loop.run(script())
    return world


@pytest.mark.parametrize("seed", ARCHIVED_SEEDS)
def test_a_cluster_comes_back_as_another_timeline(seed: str) -> None:
    world = _live_through(seed)
    assert world.counts["restores"] == world.counts["ended"] == 1
    assert world.clients.acknowledged == 60
    assert world.committed.base.index > 10**9


@pytest.mark.parametrize("follower", [0, 1])  # at least one of them is not the machine that is restored
def test_a_node_that_has_just_given_up_its_state_joins_by_itself(follower: int) -> None:
    """The world believed that it had data of the old timeline, and took its joining for a fault."""
    world = _live_through(ARCHIVED_SEEDS[0], follower)
    assert world.counts["restores"] == 1
    assert world.clients.acknowledged == 60


def test_a_restore_that_advises_to_run_it_again_is_run_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a crash in its swap, wal-replay asks once to be run again. The world took that for a failure."""
    asked = list[str]()

    async def first_finish(env: Env, plan: RestorePlan) -> RestoreReport:
        asked.append(plan.request.data_dir)
        if len(asked) == 1:
            raise Unavailable("a swap that had been interrupted was finished first", remedy="run it again")
        return await restore(env, plan)

    monkeypatch.setattr(disaster, "restore", first_finish)
    world = _live_through(ARCHIVED_SEEDS[0])
    assert world.counts["restore again"] == 1
    assert len(asked) >= 2


def test_a_resumed_restore_may_lack_what_was_archived_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    """The world checked the result of the first attempt against the archive at the time of the second."""
    world = World(ARCHIVED_SEEDS[0])
    reports = list[RestoreReport]()
    has_archived_more = asyncio.Event()

    async def interrupted(env: Env, plan: RestorePlan) -> RestoreReport:
        if reports:
            return reports[0]._replace(adopted=None)
        reports.append(await restore(env, plan))
        await has_archived_more.wait()
        raise Unavailable("it was interrupted", remedy=disaster.AGAIN)

    async def script() -> None:
        leading = await form(world)
        process, node = leading.running
        await process.call(node.archive_flush(LIMIT_S))
        apart = next(machine for machine in world.machines if machine is not leading)
        world.network.isolate(apart.name, [machine.name for machine in world.machines])
        apart.is_held = apart.is_stale = apart.is_apart = True
        world.crash(apart, loses_power=False)
        restoring = asyncio.create_task(disaster._restore(world, world.random("what"), apart))
        await world.until(lambda: bool(reports), LIMIT_S, "the first attempt has its result")
        await process.call(node.archive_flush(LIMIT_S))
        world.check_files()
        has_archived_more.set()
        assert (await restoring).restored.reached_index < world.archive.last.index

    monkeypatch.setattr(disaster, "restore", interrupted)
    monkeypatch.setattr(disaster, "_LATEST_SHARE", 1)
    monkeypatch.setattr(disaster, "_CRASH_SHARE", 0)
    with world:
        world.loop.run(script())


def test_old_nodes_that_continue_with_what_they_have(monkeypatch: pytest.MonkeyPatch) -> None:
    """Planted: nobody looks for another line."""
    monkeypatch.setattr(fencing, "other_timelines", lambda *_: [])
    with pytest.raises(Violation, match="timeline that was left"):
        for seed in ARCHIVED_SEEDS:
            _live_through(seed)
