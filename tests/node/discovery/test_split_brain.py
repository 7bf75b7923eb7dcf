"""What a leader has learned about other timelines ends with its term."""

from __future__ import annotations

import asyncio

import pytest

from neumann.format.ids import Timeline
from neumann.node.discovery import fencing
from neumann.node.discovery.split_brain import TimelineGuard
from neumann.node.discovery.states import DiskState, PeerReport
from neumann.node.lifecycle.rejoin_refusal import consenting_leader, refusal
from tests.support.nodes import config_of, leads, one_node
from tests.support.polling import until

pytestmark = pytest.mark.integration


class Peer:
    """In place of Formation: one configured peer, which leads the timeline in `history` if there is one."""

    def __init__(self):
        self.peers, self.history = {"n2": "127.0.0.1:1"}, None
        self.unreachable = {}

    async def probe(self, _):
        report = PeerReport("n2", history=self.history, leader="n2", activity=fencing.KEEPS_RUNNING)
        return {"n2": report} if self.history else {}


def renumbered(history, counter):
    record = history.records[-1]
    return history._replace(records=(record._replace(timeline=Timeline(counter, record.timeline[1])),))


@pytest.fixture
async def node(tmp_path):
    async with one_node(config_of(tmp_path)) as node:
        yield node


async def next_term(node):
    term = node.replica.raft.term
    node.replica.raft.step_down("the test says so")
    node.replica.pump()
    await until(lambda: leads(node) and node.replica.raft.term > term, "a new term")


async def test_a_meeting_of_an_earlier_term_does_not_stop_a_leader(node):
    """Bug: a former leader reported for ever that its timeline had ended, so other timelines ignored it. When
    it led again, even after a rejoin, it served nothing for ten seconds."""
    peer = Peer()
    guard, peer.history = TimelineGuard(peer), renumbered(node.replica.manifest.history, 0)
    for _ in range(fencing.LIMIT_ROUNDS):
        await guard.probe(node.replica)
    assert guard.is_ending
    assert not guard.serves
    peer.history = None
    await next_term(node)
    assert not guard.is_ending
    await guard.probe(node.replica)
    assert guard.serves
    assert not guard.is_ending


async def test_a_round_of_probes_ends_with_its_replica(node):
    """Bug: it waited for ever for the closed replica to settle, and the node never probed again."""
    peer, replica = Peer(), node.replica
    guard, peer.history = TimelineGuard(peer), renumbered(replica.manifest.history, 0)
    await node.stop()
    await asyncio.wait_for(guard.probe(replica), 5)


async def test_a_fenced_timeline_does_not_replace_the_consent_of_the_own_leader(node):
    """Bug: two members could then give up their state at the same time, and with it acknowledged writes."""
    own = node.replica.manifest.history
    on_disk = DiskState(has_member_state=True, history=own)
    leader = PeerReport("n2", history=own, leader="n2", spares=frozenset({"n1"}))
    fenced = PeerReport("n4", history=renumbered(own, 0), leader="n4", ended=True)
    reports = {"n2": leader, "n4": fenced}
    assert refusal(on_disk, "n1", reports, is_stopped=False) is None
    assert consenting_leader(on_disk, "n1", reports) == leader
