"""`leader_lost` starts an election without the timeout, when the leader's process seems to be gone.

`World` (harness.py) is an in-memory cluster, by default of the voters a, b and c, and `world["a"]` is a
node's Raft core. `settle` syncs the disks and delivers messages until none is left, and `run` also lets ticks
pass. Both can be limited to some nodes, as in `settle("ab")`.
"""

from itertools import permutations
from random import Random

import pytest

from tests.raft.harness import ELECTION_TICKS, World


def led_by_a(voters="abc", learners=""):
    world = World(voters, learners)
    world.elect("a")
    return world


def report_leader_lost(world, names):
    """Tell these nodes in turn that their leader is lost."""
    for name in names:
        world.change(name, lambda core: core.leader_lost())
        world.settle()


def leaders(world):
    return [node.name for node in world.running if node.core.role == "leader"]


@pytest.mark.parametrize("lagging", ["", "b", "c"])
@pytest.mark.parametrize("order", ["bc", "cb"])
def test_a_survivor_leads_within_two_ticks(order, lagging):
    """It does not matter which survivor learns of the loss first, or which has the shorter log."""
    world = led_by_a()
    term = world["a"].term

    # The lagging node, if any, misses the last entry before the leader crashes.
    world.isolate(*lagging)
    frame = world.propose("a")
    world.settle()
    world.crash("a")
    world.heal()

    report_leader_lost(world, order)
    world.run(2)
    (leader,) = leaders(world)

    assert world[leader].term == term + 1
    assert world[leader].commit_index > frame.header.last_index


# Every fifth of the 24 orders in which the survivors can learn of the loss.
@pytest.mark.parametrize("order", ["".join(order) for order in permutations("bcde")][::5])
def test_five_voters_do_not_split_the_vote(order):
    world = led_by_a("abcde")
    term = world["a"].term

    world.crash("a")
    report_leader_lost(world, order)
    world.run(2)
    (leader,) = leaders(world)

    assert world[leader].term == term + 1


@pytest.mark.integration
@pytest.mark.parametrize("lagging", ["", "b", "c"])
def test_two_survivors_never_split_the_vote(lagging):
    """Bug: pre-votes that crossed both succeeded, and the election then took a whole timeout."""
    for seed in range(60):
        world, rng = led_by_a(), Random(seed)
        term = world["a"].term
        world.isolate(*lagging)
        world.propose("a")
        world.settle()
        world.crash("a")
        world.heal()

        # Each survivor gets the report and two ticks, randomly interleaved with deliveries and syncs.
        events = [lambda core: core.leader_lost(), lambda core: core.tick(), lambda core: core.tick()]
        pending_inputs = {"b": events[:], "c": events[:]}
        while pending_inputs["b"] or pending_inputs["c"] or world.packets:
            name = rng.choice("bc")
            if world.packets and rng.random() < 0.5:
                world.deliver(rng.randrange(len(world.packets)))
            elif pending_inputs[name]:
                world.change(name, pending_inputs[name].pop(0))
            else:
                world.sync(name)

        world.run(3)
        assert [world[name].term for name in leaders(world)] == [term + 1], seed


@pytest.mark.parametrize("name", "abcd")
def test_one_wrong_report_changes_nothing(name):
    world = led_by_a("abc", "d")
    term = world["a"].term

    for _ in range(3):
        report_leader_lost(world, name)
        world.run(ELECTION_TICKS)
        assert {(node.core.leader, node.core.term) for node in world.running} == {("a", term)}


def test_a_leader_that_is_heard_again_gets_the_whole_timeout():
    world = led_by_a()

    report_leader_lost(world, "c")
    world.propose("a")
    world.settle()
    world.run(ELECTION_TICKS - 1, only="c")

    assert (world["c"].role, world["c"].leader) == ("follower", "a")


def test_a_voter_of_an_earlier_release_keeps_its_lease_and_the_timeout_decides():
    """An earlier release does not report the loss, so here c still believes in its leader and ignores b."""
    world = led_by_a()
    world.crash("a")

    report_leader_lost(world, "b")
    world.run(2)
    assert not leaders(world)

    world.run(4 * ELECTION_TICKS)
    assert len(leaders(world)) == 1
