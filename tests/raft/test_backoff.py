"""The election timeout doubles with each term that elects no leader, so that slow disks can finish a vote.

`core_with([])` is a single Raft core with an empty log: the follower b among the voters a, b and c. `step`
hands it a message. Timeouts are given as multiples of the base timeout, ELECTION_TICKS.
"""

from neumann.format.message import VoteRequest
from tests.raft.build import append, core_with, make_durable, take_ready, vote_reply
from tests.raft.disk import BASE
from tests.raft.harness import ELECTION_TICKS


def next_timeout(core):
    """Tick until the node requests pre-votes. A timeout is random within [n, 2n) base timeouts: return n."""
    core.ready()
    for ticks in range(1, 100 * ELECTION_TICKS):
        core.tick()
        if core.ready() is not None:
            assert core.role == "precandidate"
            assert ticks >= ELECTION_TICKS
            base_timeouts = ticks // ELECTION_TICKS
            return 1 << (base_timeouts.bit_length() - 1)  # rounded down to a power of two
    raise AssertionError("the node never campaigns")


def win_pre_vote(core):
    core.step("a", vote_reply(core.term + 1, granted=True, pre=True))
    assert core.role == "candidate"


def fail_elections(core, count):
    """Let the core campaign in `count` terms without getting a vote, and return the timeout of each."""
    next_timeout(core)
    timeouts = []
    for _ in range(count):
        win_pre_vote(core)
        timeouts.append(next_timeout(core))
    return timeouts


def test_the_timeout_doubles_up_to_its_cap():
    assert fail_elections(core_with([]), 8) == [1, 2, 4, 8, 16, 16, 16, 16]


def test_a_voter_waits_as_long_as_its_candidate():
    core = core_with([])

    timeouts = []
    for term in range(1, 5):
        core.step("a", VoteRequest(term=term, last_index=0, last_term=0, pre=False, transfer=False))
        timeouts.append(next_timeout(core))

    assert timeouts == [1, 2, 4, 8]


def test_a_pre_vote_keeps_the_short_timeout():
    core = core_with([])
    fail_elections(core, 4)
    assert [next_timeout(core) for _ in range(3)] == [1, 1, 1]


def test_hearing_a_leader_resets_the_backoff():
    core = core_with([])
    fail_elections(core, 4)

    core.step("a", append(term=core.term, prev=BASE, new_frames=[]))

    assert next_timeout(core) == 1
    assert fail_elections(core, 2) == [1, 2]


def test_winning_an_election_resets_the_backoff():
    core = core_with([])
    fail_elections(core, 4)
    win_pre_vote(core)
    make_durable(core, take_ready(core))
    core.step("a", vote_reply(core.term, granted=True, pre=False))
    assert core.role == "leader"

    core.step_down("a test")
    assert next_timeout(core) == 1
    assert fail_elections(core, 2) == [1, 2]
