"""Data from the leader counts as a heartbeat: what the follower's reply proves, and what it does not."""

from __future__ import annotations

import pytest

from neumann.format.ids import Incarnation
from neumann.format.message import AppendReply, SnapshotOffer
from neumann.raft.reads import NO_ROUND
from tests.raft.build import append, core_with, frames, take
from tests.raft.disk import BASE, storage_of
from tests.raft.harness import ELECTION_TICKS, HEARTBEAT_TICKS, World


def test_arriving_data_keeps_the_leader_but_confirms_no_read_and_commits_nothing():
    world = World()
    world.elect("a")
    world.run(HEARTBEAT_TICKS)
    world.cut = {("a", "b"), ("a", "c")}
    frame = world.propose("a")
    world.read("a")
    for _ in range(5 * ELECTION_TICKS):
        world.change("b", lambda core: core.leader_is_sending())
        world.run(1)
    assert world["a"].role == "leader"
    assert world["b"].leader == "a"
    assert not world.nodes["a"].reads
    assert world["a"].commit_index < frame.header.first_index
    world.run(2 * ELECTION_TICKS)
    assert world["a"].role != "leader"


def test_the_reply_names_no_uncommitted_entry_and_waits_for_a_durable_term():
    made = frames((1, 1), (1, 1))
    core = core_with(made, commit_index=1)
    core.step("a", append(2, made[0].header.end, []))
    take(core)
    core.leader_is_sending()
    ready = take(core)
    assert not ready.messages
    assert list(ready.messages_after_sync) == [("a", AppendReply(2, True, 1, 1, NO_ROUND))]


def test_the_reply_names_no_entry_that_is_still_being_written():
    first, second = frames((1, 1), (1, 1))
    core = core_with([first])
    core.step("a", append(1, first.header.end, [second], commit_index=2))
    take(core)
    core.leader_is_sending()
    assert list(take(core).messages) == [("a", AppendReply(1, True, 1, 1, NO_ROUND))]


def test_data_does_not_bring_back_a_lost_leader():
    core = core_with([], node_id="c")
    core.step("a", append(1, BASE, []))
    core.leader_lost()
    take(core)
    core.leader_is_sending()
    assert core.ready() is None


@pytest.mark.parametrize(
    ("term", "storage", "start_number"),
    [(0, "b", 1), (1, "x", 1), (1, "b", 0)],
    ids=["earlier term", "another disk", "earlier start"],
)
def test_a_reply_from_the_wrong_source_is_no_contact(term, storage, start_number):
    world = World()
    world.elect("a")
    core = world["a"]
    for _ in range(3 * ELECTION_TICKS):
        core.step(
            "b", AppendReply(term, True, 0, 0, NO_ROUND), Incarnation(storage_of(storage), start_number)
        )
        core.tick()
    assert core.role != "leader"


@pytest.mark.parametrize("is_offer", [False, True])
def test_the_refusal_of_a_message_from_an_earlier_term_confirms_no_read(is_offer):
    """The refusal has the current term, in which the same node leads again and restarts its rounds."""
    world = World()
    world.elect("a")
    late = append(world["a"].term, world["a"].last, [], round_number=20)
    if is_offer:
        late = SnapshotOffer(late.term, *world["a"].last, late.round)
    for old, new in ("ab", "ba"):
        world.change(old, lambda core, new=new: core.transfer_to(new))
        world.settle()
    world.step("b", "a", late)
    refusal = world.packets.pop()
    while world["a"].progress["b"].round_acknowledged < late.round - 1:
        world.read("a")
        world.settle()

    world.cut = {("a", "b"), ("a", "c"), ("b", "a"), ("c", "a")}
    for name in "cb":
        world.change(name, lambda core: core.leader_lost())
    world.settle()
    assert world["a"].role == "leader"
    assert world["b"].commit_index > world["a"].commit_index

    token = world.read("a")
    world.step("a", "b", refusal.message)
    assert token not in dict(world.nodes["a"].reads)
