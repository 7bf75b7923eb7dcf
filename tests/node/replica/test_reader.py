"""Linearizable reads: a leader confirms them in rounds, a follower asks the leader for an index. No read gets
an index from before it came."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from neumann.config import Config, RaftConfig
from neumann.errors import (
    BackPressure,
    NeumannError,
    NotLeader,
    OutcomeUnknown,
    TimelineChanged,
    Unavailable,
    WrongHistory,
)
from neumann.format.command import row_key
from neumann.format.node_files import Identity
from neumann.node.replica import reader
from neumann.node.replica.files.repair import Repair
from neumann.node.replica.reader import READ_INDEX, Reader
from neumann.node.replica.responses import FutureSink
from neumann.runtime import real_env
from neumann.storage.machine.state import MachineState
from neumann.storage.store.store import LsmTree
from tests.node.replica.context import LoneContext
from tests.raft.build import core_with, frames, make_durable, vote_reply
from tests.raft.harness import ELECTION_TICKS
from tests.support.nodes import Running, cluster, leads, put, write_rows
from tests.support.polling import until
from tests.support.rows import HISTORY, manifest_of

ROW = row_key("t", "a")


class _Leader:
    """A network on which the test answers the questions to the leader."""

    def __init__(self) -> None:
        self.questions: list[asyncio.Future[int]] = []

    async def call(self, address: str, method: str, params: list[object], timeout_s: float) -> int:
        assert (address, method) == ("leader:1", READ_INDEX)
        self.questions.append(asyncio.get_running_loop().create_future())
        return await self.questions[-1]


class Desk(LoneContext):
    """A reader over an empty store. `questions` are those to the leader that the test has not answered
    yet."""

    def __init__(self, directory: Path) -> None:
        env, leader = real_env(), _Leader()
        env.net = leader  # type: ignore[assignment]
        self.questions = leader.questions
        super().__init__(env, Config(raft=RaftConfig(proposal_bytes_max=10_000)))
        self.core = self.raft = core_with(frames((1, 1)))
        self.identity = Identity(HISTORY.cluster_id, HISTORY.timeline, "n1", bytes(16))
        manifest = manifest_of()
        self.store = LsmTree.open(env.disk, str(directory), manifest, 0)
        self.state = MachineState.from_manifest(manifest)
        self.reader = Reader(self, Repair(env, self.paths, self.metrics, ()))

    @property
    def leader_elsewhere(self) -> str:
        return "leader:1"

    def pump(self) -> None:
        """Carry out a Ready of the core, as far as it concerns reads."""
        while (ready := self.core.ready()) is not None:
            make_durable(self.core, ready)
            if ready.lost_reads:
                self.reader.lost(ready.lost_reads)

    def elect(self) -> None:
        """Make this node the leader, with nothing committed in its term yet."""
        for _ in range(2 * ELECTION_TICKS):
            self.core.tick()
        self.pump()
        self.core.step("a", vote_reply(self.core.term + 1, True, True))
        self.pump()
        self.core.step("a", vote_reply(self.core.term, True, False))
        self.pump()
        assert self.core.role == "leader"
        assert not self.core.own_term_committed

    def read(self) -> asyncio.Future[Any]:
        """Read a row that does not exist."""
        sink = FutureSink()
        self.reader.submit(sink, (0,), (ROW,))
        return sink.future

    def apply(self, index: int) -> None:
        """Apply up to this index."""
        self.state.applied = self.state.applied._replace(index=index)
        self.reader.applied(index)


@pytest.fixture
async def desk(tmp_path: Path) -> AsyncIterator[Desk]:
    made = Desk(tmp_path)
    yield made
    made.reader.stop(Unavailable("the test is over"))
    made.close()
    assert not made.failures


async def turn() -> None:
    """Let the event loop run everything that is due."""
    for _ in range(10):
        await asyncio.sleep(0)


async def test_one_question_serves_all_waiting_reads(desk: Desk) -> None:
    first = [desk.read() for _ in range(5)]
    await turn()
    assert len(desk.questions) == 1
    later = [desk.read() for _ in range(5)]
    barrier = desk.reader.barrier()
    await turn()
    assert len(desk.questions) == 1, "the next one waits for the answer"
    desk.questions[0].set_result(0)
    await turn()
    assert all(one.done() for one in first)
    assert len(desk.questions) == 2
    desk.questions[1].set_result(0)
    await turn()
    assert all(one.done() for one in later)
    assert barrier.done()


async def test_an_earlier_request_does_not_serve_a_read(desk: Desk) -> None:
    """The index in that answer may be older than a write that was acknowledged before the read came."""
    early = desk.read()
    await turn()
    late = desk.read()
    desk.questions[0].set_result(3)
    desk.apply(3)
    await turn()
    assert early.done()
    assert not late.done()
    desk.questions[1].set_result(4)
    await turn()
    assert not late.done(), "the state is behind the index"
    desk.apply(4)
    await turn()
    assert late.done()


@pytest.mark.parametrize("error", [Unavailable("x"), OutcomeUnknown("x"), NotLeader("x")])
async def test_a_failed_question_is_repeated(desk: Desk, error: NeumannError) -> None:
    read = desk.read()
    await turn()
    desk.questions[0].set_exception(error)
    await until(lambda: len(desk.questions) == 2, "again")
    joined = desk.read()
    await turn()
    desk.questions[1].set_exception(error)
    await until(lambda: len(desk.questions) == 3, "again")
    desk.questions[2].set_result(0)
    await turn()
    assert read.done()
    assert joined.done()


async def test_a_read_that_times_out_without_a_leader_reports_why(
    desk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reader, "LEADER_WAIT_S", 0.05)
    waiting, barrier = desk.read(), desk.reader.barrier()
    asked = 0
    while not waiting.done():
        await asyncio.sleep(0.01)
        for question in desk.questions[asked:]:
            asked += 1
            question.set_exception(Unavailable("nobody leads"))
    for ended in (waiting, barrier):
        with pytest.raises(Unavailable, match="nobody leads"):
            await ended


async def test_another_history_at_the_leaders_address_is_reported(desk: Desk) -> None:
    read = desk.read()
    await turn()
    desk.questions[0].set_exception(WrongHistory("another cluster"))
    with pytest.raises(WrongHistory):
        await read


async def test_reads_of_a_former_leader_go_to_the_next_one(desk: Desk) -> None:
    """Bug: after a loss of leadership, only the reads of the current round were asked again. The others
    waited for an index that might never be applied."""
    desk.elect()
    first = desk.read()
    await turn()
    second, asked = desk.read(), desk.reader.read_index()
    await turn()
    desk.core.step_down("the test wants it")
    desk.pump()
    await turn()
    assert not first.done()
    assert not second.done()
    assert len(desk.questions) == 1
    with pytest.raises(NotLeader):
        await asked
    desk.questions[0].set_result(0)
    await turn()
    assert first.done()
    assert second.done()


async def test_a_follower_forwards_no_question(desk: Desk) -> None:
    with pytest.raises(NotLeader):
        await desk.reader.read_index()
    await turn()
    assert not desk.questions


async def test_waiting_reads_are_limited_and_end_with_the_replica(desk: Desk) -> None:
    waiting = [desk.read() for _ in range(60)]
    await turn()
    refused = [one for one in waiting if one.done()]
    assert len(refused) > 10
    for one in refused:
        with pytest.raises(BackPressure):
            await one
    desk.reader.stop(Unavailable("it stops"))
    for one in (*waiting, desk.read()):
        with pytest.raises((BackPressure, Unavailable)):
            await asyncio.wait_for(one, 1)


# --- real nodes ---------------------------------------------------------------------------------------


def followers(running: list[Running]) -> list[Running]:
    """The nodes that do not lead."""
    return [one for one in running if not leads(one.node)]


@pytest.mark.integration
async def test_a_follower_serves_gets_scans_and_queries_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug: a follower sent each get to the leader, which then had all the work. Now one question to the
    leader serves many reads."""
    asked = Counter[str]()
    ask = reader.request_read_index

    async def count(net: Any, *rest: Any) -> int:
        asked["questions"] += 1
        return await ask(net, *rest)

    monkeypatch.setattr(reader, "request_read_index", count)
    async with cluster(tmp_path) as running:
        leader = next(one.node for one in running if leads(one.node))
        follower = followers(running)[0].node
        await write_rows(leader, range(300))
        asked.clear()
        sinks = [FutureSink() for _ in range(300)]
        for number, sink in enumerate(sinks):
            follower.submit_gets(sink, (0,), (row_key("t", f"{number:05d}"),), stale=False)
        rows = await asyncio.gather(*(sink.future for sink in sinks))
        assert all(row is not None for row in rows)
        assert asked["questions"] < 5
        for number in range(20):
            await leader.write(put("new", number))
            assert (row := await follower.get("t", "new")) is not None
            assert row[0] == bytes([number])
            page = await follower.scan("t", prefix="new")
            assert [found[1] for found in page.rows] == [row[0]]
        result = await follower.query("SELECT count(*) FROM t")
        assert list(result.rows[0]) == [301]


async def test_reads_at_a_follower_wait_for_the_next_leader(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        leader = next(one for one in running if leads(one.node))
        await leader.node.write(put("a"))
        reading = followers(running)
        await leader.stop()
        found = await asyncio.gather(*(one.node.get("t", "a") for one in reading for _ in range(20)))
        assert all(found)
        scans = await asyncio.gather(*(one.node.scan("t") for one in reading))
        assert [len(page.rows) for page in scans] == [1, 1]


@pytest.mark.parametrize(
    ("change", "error"),
    [(lambda c, t: (bytes(16), t), WrongHistory), (lambda c, t: (c, "9-0000000000000000"), TimelineChanged)],
)
async def test_a_node_of_another_history_gets_no_index(
    tmp_path: Path, change: Callable[[bytes, str], tuple[bytes, str]], error: type[NeumannError]
) -> None:
    async with cluster(tmp_path, 1) as running:
        node = running[0].node
        assert node.replica is not None
        own = node.replica.identity
        asked = change(own.cluster_id, str(own.timeline))
        assert await node.call(reader.READ_INDEX, (own.cluster_id, str(own.timeline))) > 0
        with pytest.raises(error):
            await node.call(reader.READ_INDEX, asked)
