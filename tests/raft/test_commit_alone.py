"""A leader without other members may commit a durable frame in one step."""

from __future__ import annotations

from neumann.raft import invariants
from tests.raft.build import core_with, frames, make_durable, take
from tests.raft.disk import members


def _elected(learners=""):
    core = core_with([], configuration=members("b", learners))
    while core.role != "leader":
        assert not core.commits_alone
        core.tick()
        while ready := core.ready():
            make_durable(core, ready)
    return core


def _propose(core, count=1):
    [frame] = frames((core.term, count), after=core.last)
    core.propose(frame)
    assert not core.commits_alone
    make_durable(core, take(core))
    assert not core.commits_alone  # the embedder has not heard of the commit yet
    return take(core)


def test_it_needs_a_committed_entry_of_the_own_term():
    core = _elected()
    assert not core.commits_alone
    _propose(core)
    assert core.commits_alone
    core.step_down("test")
    assert not core.commits_alone


def test_it_leaves_the_state_of_the_usual_steps():
    usual, short = _elected(), _elected()
    assert _propose(usual) == _propose(short)
    _propose(usual, 3)
    short.commit_alone(frames((short.term, 3), after=short.last)[0].header)
    invariants.check(short)
    assert invariants.observe(short) == invariants.observe(usual)
    assert short.durable_index == usual.durable_index
    assert short.ready() is None
    assert _propose(usual) == _propose(short)


def test_a_leader_with_a_learner_never_does():
    core = _elected(learners="a")
    _propose(core)
    assert core.commit_index == core.last.index
    assert not core.commits_alone
