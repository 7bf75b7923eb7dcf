"""`leader_lost`: an election without the timeout."""

from itertools import permutations
from random import Random

import pytest

from tests.raft.harness import ELECTION_TICKS, World


def led_by_a(voters="abc", learners=""):
    world = World(voters, learners)
    world.elect("a")
    return world


def report(world, names):
    for name in names:
        world.change(name, lambda core: core.leader_lost())
        world.settle()


def leaders(world):
    return [node.name for node in world.running if node.core.role == "leader"]


@pytest.mark.parametrize("behind", ["", "b", "c"])
@pytest.mark.parametrize("order", ["bc", "cb"])
def test_a_survivor_leads_within_two_ticks(order, behind):
    """Whichever learns it first, and whichever has the shorter log."""
    world = led_by_a()
    term = world["a"].term
    world.isolate(*behind)
    frame = world.propose("a")
    world.settle()
    world.crash("a")
    world.heal()
    report(world, order)
    world.run(2)
    (leader,) = leaders(world)
    assert world[leader].term == term + 1
    assert world[leader].commit_index > frame.header.last_index


@pytest.mark.parametrize("order", ["".join(order) for order in permutations("bcde")][::5])
def test_five_voters_do_not_split_the_vote(order):
    world = led_by_a("abcde")
    term = world["a"].term
    world.crash("a")
    report(world, order)
    world.run(2)
    (leader,) = leaders(world)
    assert world[leader].term == term + 1


@pytest.mark.integration
@pytest.mark.parametrize("behind", ["", "b", "c"])
def test_two_survivors_never_split_the_vote(behind):
    """Bug: pre-votes that crossed both succeeded, and the election then took a whole timeout."""
    for seed in range(60):
        world, chance = led_by_a(), Random(seed)
        term = world["a"].term
        world.isolate(*behind)
        world.propose("a")
        world.settle()
        world.crash("a")
        world.heal()
        events = [lambda core: core.leader_lost(), lambda core: core.tick(), lambda core: core.tick()]
        todo = {"b": events[:], "c": events[:]}
        while todo["b"] or todo["c"] or world.packets:
            name = chance.choice("bc")
            if world.packets and chance.random() < 0.5:
                world.deliver(chance.randrange(len(world.packets)))
            elif todo[name]:
                world.change(name, todo[name].pop(0))
            else:
                world.sync(name)
        world.run(3)
        assert [world[name].term for name in leaders(world)] == [term + 1], seed


@pytest.mark.parametrize("name", "abcd")
def test_one_wrong_report_changes_nothing(name):
    world = led_by_a("abc", "d")
    term = world["a"].term
    for _ in range(3):
        report(world, name)
        world.run(ELECTION_TICKS)
        assert {(node.core.leader, node.core.term) for node in world.running} == {("a", term)}


def test_a_leader_that_is_heard_again_gets_the_whole_timeout():
    world = led_by_a()
    report(world, "c")
    world.propose("a")
    world.settle()
    world.run(ELECTION_TICKS - 1, only="c")
    assert (world["c"].role, world["c"].leader) == ("follower", "a")


def test_a_voter_of_an_earlier_release_keeps_its_lease_and_the_timeout_decides():
    world = led_by_a()
    world.crash("a")
    report(world, "b")
    world.run(2)
    assert not leaders(world)
    world.run(4 * ELECTION_TICKS)
    assert len(leaders(world)) == 1
