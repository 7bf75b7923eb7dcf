"""Client sessions on real nodes, after a restart and on a node that has joined."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Sequence
from pathlib import Path

import pytest

from neumann.errors import BackPressure, DiskFull, NeumannError, Paused
from neumann.format.command import ABSENT, encode_open, encode_put, pack_value, with_session
from neumann.format.ids import VOTER
from neumann.node.node import Node
from neumann.node.replica.responses import FutureSink
from neumann.storage.machine.outcome import Outcome
from tests.support.nodes import (
    config_of,
    configs_of,
    is_formed,
    leads,
    one_node,
    put,
    start,
    suspend_election_timeouts,
    write_rows,
)
from tests.support.polling import until

pytestmark = pytest.mark.integration


async def test_a_session_is_known_after_a_restart(tmp_path: Path) -> None:
    """From the snapshot's manifest, and from the log after it."""
    config = config_of(tmp_path)
    async with one_node(config) as node:
        session, _ = await node.write(encode_open())
        before = await node.write(with_session(put("a"), session, 1))
        await node.snapshot()
        behind = await node.write(with_session(put("b"), session, 2))
    async with one_node(config) as node:
        assert await node.write(with_session(put("b"), session, 2)) == behind
        assert await node.write(with_session(put("a"), session, 1)) == before
        assert (await node.write(with_session(put("c"), session, 3)))[1] == Outcome.APPLIED
        row = await node.get("t", "a")
        assert row is not None
        assert row[1] == before[0]


async def test_a_joined_node_that_leads_answers_retries_as_before(tmp_path: Path) -> None:
    running = [await start(config) for config in configs_of(tmp_path, 3)]
    try:
        await until(lambda: is_formed(running), "three voters")
        leading = next(one.node for one in running if leads(one.node))
        position = next(i for i, one in enumerate(running) if not leads(one.node))
        config = running[position].node.config
        await running[position].stop()
        shutil.rmtree(config.node.data_dir)
        session, _ = await leading.write(encode_open())
        result = await leading.write(with_session(put("a"), session, 1))
        await write_rows(leading, range(50))
        made = await leading.snapshot()
        running[position] = await start(config)
        joiner = running[position].node
        await until(lambda: snapshot_index(joiner) >= made["index"], "it has the snapshot")
        assert joiner.replica is not None
        assert joiner.replica.manifest.sessions
        await until(lambda: votes(joiner, leading), "it votes in its own place")
        suspend_election_timeouts(running)
        await leading.leader_transfer(config.node.id)
        await until(lambda: leads(joiner), "the joiner leads")
        assert await joiner.write(with_session(put("a"), session, 1)) == result
    finally:
        await asyncio.gather(*(one.stop() for one in running))


def snapshot_index(node: Node) -> int:
    """The index of the node's newest snapshot."""
    return node.replica.manifest.point.index if node.replica is not None else 0


def votes(node: Node, leading: Node) -> bool:
    """Whether the node is a voter with its present storage, and has caught up with the leader."""
    if node.replica is None or leading.replica is None:
        return False
    own = node.replica.identity
    known = leading.replica.raft.configuration.member(own.node_id)
    is_voter = known is not None and (known.storage_id, known.role) == (own.storage_id, VOTER)
    return is_voter and node.applied_index == leading.applied_index


async def test_a_retry_is_answered_during_a_pause_a_full_disk_and_back_pressure(tmp_path: Path) -> None:
    """Bug: a client had not heard the answer to a write that was applied. Its retry was refused as "paused"
    or "full", so the client took the write for one that was not done."""
    async with one_node(config_of(tmp_path)) as node:
        replica = node.replica
        assert replica is not None
        session, _ = await node.write(encode_open())
        raw = with_session(put("a"), session, 1)
        result = await node.write(raw)
        failed = await node.write(with_session(encode_put("t", "a", pack_value(2), (ABSENT,)), session, 2))
        new = with_session(put("b"), session, 3)

        async def is_answered(refusal: type[NeumannError]) -> None:
            assert await node.write(raw) == result
            repeated = with_session(encode_put("t", "a", pack_value(2), (ABSENT,)), session, 2)
            assert await node.write(repeated) == failed
            assert failed[1] == Outcome.CONDITION_FAILED
            for other in (new, put("b")):
                with pytest.raises(refusal):
                    await node.write(other)

        await node.pause_writes(max_s=60)
        await is_answered(Paused)
        await node.resume_writes()
        replica.space.stop()
        replica.space.refusal = DiskFull("no room")
        await is_answered(DiskFull)
        replica.space.refusal = None
        replica.proposer._unanswered_bytes_max = 1
        replica.proposer._unanswered_bytes += 1
        await is_answered(BackPressure)
        replica.proposer._unanswered_bytes -= 1
        assert (await node.write(new))[1] == Outcome.APPLIED
        row = await node.get("t", "a")
        assert row is not None
        assert row[1] == result[0]


async def test_several_retries_at_once_get_their_own_answers(tmp_path: Path) -> None:
    async with one_node(config_of(tmp_path)) as node:
        session, _ = await node.write(encode_open())
        first = await node.write(with_session(put("a"), session, 1))
        await node.pause_writes(max_s=60)
        sink = _Answers()
        node.submit_writes(sink, (7, 8, 9), (put("x"), with_session(put("a"), session, 1), b"\x90"))
        await until(lambda: len(sink.result) == 3, "all are answered")
        assert sink.result[8] == first
        assert isinstance(sink.result[7], Paused)
        assert isinstance(sink.result[9], Paused)


class _Answers(FutureSink):
    """The answers by call id."""

    def __init__(self) -> None:
        super().__init__()
        self.result: dict[int, object] = {}

    def wrote(self, ids: Sequence[int], first_index: int, outcomes: Sequence[int] | None) -> None:
        for position, call_id in enumerate(ids):
            self.result[call_id] = (first_index + position, outcomes[position] if outcomes else 0)

    def failed(self, ids: Sequence[int], error: NeumannError) -> None:
        self.result |= dict.fromkeys(ids, error)
