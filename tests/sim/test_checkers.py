"""Each checker of the simulation (checkers/) raises Violation for a small history that breaks its rule.

No node runs here. A test reports states and replies to a checker as world.py would: `saw` reports a node's
state after a step, `started` a restart, and `look` makes a checker read files or new frames. A call outside
`pytest.raises` is a legal step, which the checker must accept.

A frame is a group of log entries. Its chain is a running checksum of the log up to its end.
"""

from collections.abc import Sequence
from contextlib import nullcontext

import pytest

from neumann.env.files import write_new
from neumann.format import command, frame, names, segment
from neumann.format.frame import Frame, Kind
from neumann.format.ids import Incarnation, LogPoint, Timeline
from neumann.format.message import AppendReply, VoteReply
from neumann.raft.log import FrameLog
from neumann.raft.progress import Progress
from tests.sim.checkers.archive import Archive
from tests.sim.checkers.clients import Clients
from tests.sim.checkers.committed import Committed
from tests.sim.checkers.election import ElectionSafety
from tests.sim.checkers.expiry import GUARDED, Expiry
from tests.sim.checkers.log_matching import LogMatching
from tests.sim.checkers.matches import Matches
from tests.sim.checkers.promises import Promises
from tests.sim.checkers.segments import SealedSegments
from tests.sim.checkers.violation import Violation
from tests.sim.checkers.watching import Seen, check_cached, check_watched
from tests.sim.disk import SimDisk
from tests.sim.model import APPLIED, CONDITION_FAILED

pytestmark = pytest.mark.integration

BASE = LogPoint(index=0, term=0, chain=7)  # Where the logs begin. The chain is arbitrary.
TIMELINE = Timeline(1, 2)
ROW_K = ("registers", "k")


def put(key: str, value: str) -> bytes:
    return command.encode_put("registers", key, command.pack_value(value))


def frame_after(before: LogPoint, commands: list[bytes], term: int = 1) -> Frame:
    first_index = before.index + 1
    return frame.encode(
        Kind.DATA, first_index, term, time_ns=first_index, parent=before.chain, entries=commands
    )


def log_of(*frames: Frame, base: LogPoint = BASE) -> FrameLog:
    log = FrameLog(base)
    for next_frame in frames:
        log.append(next_frame.header)
    return log


# Entry 1, and three conflicting frames for the entries 2 and 3. Only the last is not of term 1.
FIRST = frame_after(BASE, [put("k", "1")])
SECOND = frame_after(FIRST.header.end, [put("k", "2"), put("other", "3")])
RIVAL_SECOND = frame_after(FIRST.header.end, [put("k", "4"), put("other", "3")])
SECOND_OF_TERM_2 = frame_after(FIRST.header.end, [put("k", "5"), put("other", "3")], term=2)


def report_commit(
    committed: Committed, node_id: str, log: FrameLog, *, term: int, index: int, new: Sequence[Frame] = ()
) -> None:
    """Report a node's commit index. `new` has the frames that this node is the first to commit."""
    committed.saw(node_id, term, index, log, read_frames=lambda after, last: new)


def committed_by_n1(*frames: Frame) -> Committed:
    """Return the checker of a cluster in which n1 has committed these frames in term 1."""
    committed = Committed()
    report_commit(committed, "n1", log_of(*frames), term=1, index=frames[-1].header.last_index, new=frames)
    return committed


def test_two_leaders_in_a_term() -> None:
    election = ElectionSafety()
    election.saw("n1", term=3, leader="n1")
    election.saw("n2", term=3, leader="")

    with pytest.raises(Violation, match="leaders n1 and n3"):
        election.saw("n2", term=3, leader="n3")


def test_a_term_that_falls() -> None:
    election = ElectionSafety()
    election.saw("n1", term=3, leader="")

    with pytest.raises(Violation, match="back"):
        election.saw("n1", term=2, leader="")


def test_an_index_and_term_with_two_chains() -> None:
    matching = LogMatching()
    matching.saw("n1", log_of(FIRST, SECOND))
    matching.saw("n3", log_of(FIRST, SECOND_OF_TERM_2))

    with pytest.raises(Violation, match="chain"):
        matching.saw("n2", log_of(FIRST, RIVAL_SECOND))


def test_two_nodes_that_commit_different_frames() -> None:
    committed = committed_by_n1(FIRST, SECOND)

    with pytest.raises(Violation, match="was committed before"):
        report_commit(committed, "n2", log_of(FIRST, SECOND_OF_TERM_2), term=2, index=3)


def test_a_commit_index_that_falls() -> None:
    committed = committed_by_n1(FIRST, SECOND)

    with pytest.raises(Violation, match="fell"):
        report_commit(committed, "n1", log_of(FIRST, SECOND), term=1, index=1)

    # After a restart, it may be lower.
    committed.started("n1")
    report_commit(committed, "n1", log_of(FIRST, SECOND), term=1, index=1)


def test_a_leader_without_what_is_committed() -> None:
    committed = committed_by_n1(FIRST, SECOND)
    committed.leads("n1", term=2, log=log_of(FIRST, SECOND))

    with pytest.raises(Violation, match="leads term 2 with"):
        committed.leads("n2", term=2, log=log_of(FIRST))


def test_a_leader_that_hears_late_of_its_election() -> None:
    """Bug: the checker required a late leader of term 1 to have what the leader of term 2 had committed."""
    committed = committed_by_n1(FIRST)
    report_commit(committed, "n3", log_of(FIRST, SECOND_OF_TERM_2), term=2, index=3, new=[SECOND_OF_TERM_2])

    committed.leads("n2", term=1, log=log_of(FIRST))
    with pytest.raises(Violation, match="leads term 3 with"):
        committed.leads("n2", term=3, log=log_of(FIRST))


def n2_matches(index: int, *, start_number: int) -> dict[str, Progress]:
    """Return a leader's `progress` after n2, in that start of its process, has acknowledged `index`."""
    storage_id = b"n2's"
    progress = Progress(next_index=1, storage_id=storage_id)
    progress.accept_incarnation(Incarnation(storage_id, start_number), next_index=1)
    progress.matched(index)
    return {"n2": progress}


def test_a_match_that_falls() -> None:
    # The match index may fall when the member restarts, but not within one start.
    matches = Matches()
    matches.saw("n1", term=1, last_index=9, progress=n2_matches(5, start_number=1))
    matches.saw("n1", term=1, last_index=9, progress=n2_matches(3, start_number=2))
    with pytest.raises(Violation, match="fell from 3 to 2"):
        matches.saw("n1", term=1, last_index=9, progress=n2_matches(2, start_number=2))

    # It may be lower under another leader, and in a new term.
    matches.saw("n3", term=2, last_index=9, progress=n2_matches(2, start_number=2))
    matches.saw("n1", term=3, last_index=9, progress=n2_matches(1, start_number=2))

    # It may be lower after the member was removed and added again.
    matches.saw("n1", term=3, last_index=9, progress={})
    matches.saw("n1", term=3, last_index=9, progress=n2_matches(0, start_number=2))


def test_a_match_of_a_start_that_is_over() -> None:
    matches = Matches()
    matches.saw("n1", term=1, last_index=9, progress=n2_matches(5, start_number=1))
    matches.saw("n1", term=1, last_index=9, progress=n2_matches(3, start_number=2))

    with pytest.raises(Violation, match="earlier start"):
        matches.saw("n1", term=1, last_index=9, progress=n2_matches(5, start_number=1))


def test_a_match_beyond_the_leader_s_log() -> None:
    with pytest.raises(Violation, match="beyond"):
        Matches().saw("n1", term=1, last_index=4, progress=n2_matches(5, start_number=1))


def test_a_vote_given_twice() -> None:
    vote = VoteReply(term=4, granted=True, pre=False, candidate=b"")
    promises = Promises()
    promises.answered("n1", target="n2", message=vote)
    promises.answered("n1", target="n2", message=vote)

    with pytest.raises(Violation, match="votes for"):
        promises.answered("n1", target="n3", message=vote)


def n1_has_acknowledged_second() -> Promises:
    """Return a checker that has seen n1 reply, in term 4, that its log is durable up to the end of SECOND."""
    promises = Promises()
    promises.answered("n1", "n2", AppendReply(term=4, ok=True, match_index=3, match_term=1, round=0))
    return promises


def test_promises_that_a_crash_forgot() -> None:
    promises = n1_has_acknowledged_second()

    # A restart must keep both the acknowledged frames and the term.
    promises.started("n1", term=4, log=log_of(FIRST, SECOND))
    with pytest.raises(Violation, match="is durable"):
        promises.started("n1", term=4, log=log_of(FIRST))
    with pytest.raises(Violation, match="starts in term"):
        promises.started("n1", term=3, log=log_of(FIRST, SECOND))

    # A frame that a leader has truncated may be missing.
    promises.truncated("n1", log_of(FIRST))
    promises.started("n1", term=4, log=log_of(FIRST))


def test_a_corrupt_log_may_lose_only_the_frames_that_its_floor_covers() -> None:
    """Bug: the checker forgot all that a machine had acknowledged, whichever of its files was corrupt.

    The floor is the (term, index) that a node's log must reach again before the node campaigns.
    """
    end_of_second = (1, 3)
    short_log = log_of(FIRST)

    # Without corruption in the log (`may_lose`), even a floor does not excuse the loss.
    with pytest.raises(Violation, match="is durable"):
        n1_has_acknowledged_second().started("n1", term=4, log=short_log, floor=end_of_second)

    # With corruption, the floor must cover the lost frame.
    for low_floor in ((0, 0), (1, 2)):
        with pytest.raises(Violation, match="has lost"):
            n1_has_acknowledged_second().started("n1", term=4, log=short_log, floor=low_floor, may_lose=True)
    promises = n1_has_acknowledged_second()
    promises.started("n1", term=4, log=short_log, floor=end_of_second, may_lose=True)

    # Later starts need that floor too, until the log has the frame again.
    with pytest.raises(Violation, match="has lost"):
        promises.started("n1", term=4, log=short_log, may_lose=True)
    promises.started("n1", term=4, log=log_of(FIRST, SECOND), floor=end_of_second)
    promises.started("n1", term=4, log=log_of(FIRST, SECOND))


def test_responses_to_clients_that_contradict_the_log() -> None:
    clients = Clients(committed_by_n1(FIRST, SECOND))
    write_1 = clients.begin_write("w1", put("k", "1"))
    write_2 = clients.begin_write("w2", put("k", "2"))
    write_3 = clients.begin_write("w3", put("other", "3"))
    concurrent_read = clients.begin_read("r1", is_stale=False)

    # An acknowledgement must name the index and the outcome that the write has in the log.
    with pytest.raises(Violation, match="not committed"):
        clients.end_write(write_1, index=4, outcome=APPLIED)
    with pytest.raises(Violation, match="another command"):
        clients.end_write(write_1, index=2, outcome=APPLIED)
    with pytest.raises(Violation, match="outcome"):
        clients.end_write(write_1, index=1, outcome=CONDITION_FAILED)
    clients.end_write(write_1, index=1, outcome=APPLIED)
    clients.end_write(write_3, index=3, outcome=APPLIED)

    # Only a read that overlaps the writes may return the replaced version. A result is (value, revision).
    old_value = command.pack_value("1")
    clients.end_read(concurrent_read, ROW_K, (old_value, 1))
    later_read = clients.begin_read("r2", is_stale=False)
    with pytest.raises(Violation, match="does not have anywhere"):
        clients.end_read(later_read, ROW_K, (old_value, 1))
    with pytest.raises(Violation, match="did not write"):
        clients.end_read(later_read, ROW_K, (old_value, 2))

    # A scan must show the revisions that the table had at one index.
    with pytest.raises(Violation, match="never so"):
        clients.end_scan(later_read, "registers", {"k": 1, "other": 3})
    clients.end_scan(later_read, "registers", {"k": 2, "other": 3})

    # A write in the log may have an unknown outcome, but must not have been refused.
    clients.end_unknown(write_2)
    clients.finish()
    clients.end_refused(write_2, "no leader")
    with pytest.raises(Violation, match="was told it was not"):
        clients.finish()


def test_a_scan_that_began_before_a_restore() -> None:
    """Bug: the checker tried every index for the scan, even the billion that a new timeline skips."""
    base = LogPoint(index=1_000_000_000, term=2, chain=7)
    restored = committed_by_n1(FIRST).restored(cut_index=1, base=base)
    added = frame_after(base, [put("other", "3")], term=2)
    added_index = added.header.last_index
    report_commit(restored, "n1", log_of(added, base=base), term=2, index=added_index, new=[added])

    clients = Clients(restored)
    scan = clients.begin_read("r", is_stale=False)

    clients.end_scan(scan, "registers", {"k": 1, "other": added_index})
    with pytest.raises(Violation, match="never so"):
        clients.end_scan(scan, "registers", {"other": added_index})


def test_a_command_that_nobody_sent() -> None:
    with pytest.raises(Violation, match="sent by nobody"):
        Clients(committed_by_n1(FIRST)).finish()


def write_segment(disk: SimDisk, directory: str, previous: LogPoint, *frames: Frame) -> None:
    """Create a segment file with these frames, which continues the log after `previous`."""
    header = segment.SegmentHeader(bytes(16), TIMELINE, previous.index + 1, previous.term, previous.chain)
    data = segment.encode_header(header) + b"".join(next_frame.data for next_frame in frames)
    disk.make_dirs(directory)
    write_new(disk, f"{directory}/{names.segment_name(TIMELINE, previous.index + 1)}", data)


def test_sealed_segments_that_differ() -> None:
    n1_disk, n2_disk = SimDisk(), SimDisk()
    for disk, last_frame in ((n1_disk, SECOND), (n2_disk, RIVAL_SECOND)):
        write_segment(disk, "/wal", BASE, FIRST, last_frame)
        write_segment(disk, "/wal", last_frame.header.end)  # A segment with a successor counts as sealed.
    segments = SealedSegments()

    segments.look("n1", n1_disk, "/wal", commit_index=1, full=False)
    assert not segments.digests, "not committed to its end"

    segments.look("n1", n1_disk, "/wal", commit_index=3, full=False)
    with pytest.raises(Violation, match="differs on n1 and n2"):
        segments.look("n2", n2_disk, "/wal", commit_index=3, full=False)


def test_an_archive_with_what_is_not_committed_or_with_a_gap() -> None:
    committed = committed_by_n1(FIRST, SECOND)
    disk = SimDisk()
    write_segment(disk, "/first", BASE, FIRST)
    write_segment(disk, "/rival", FIRST.header.end, RIVAL_SECOND)

    archive = Archive(committed)
    archive.look(disk, "/first")
    with pytest.raises(Violation, match="not committed"):
        archive.look(disk, "/rival")

    # For a checker that has not seen the first segment, the archive begins with a gap.
    with pytest.raises(Violation, match="goes on with"):
        Archive(committed).look(disk, "/rival")


def test_a_row_that_expires_early() -> None:
    # At the time 10.0, entry 1 puts a row, together with the record that gives it five seconds to live.
    put_row: command.Operation = (command.PUT, "t", "k", None, command.pack_value(1))
    put_record = command.expiry_record("t", "k", 5.0)
    written = frame_after(BASE, [command.encode_batch([put_row, put_record])])
    committed = committed_by_n1(written)
    expiry = Expiry(committed)
    expiry.look(now_s=10.0)

    # Entry 2 deletes both as a leader does: the record first, and only if they are unchanged.
    _, record_table, record_key, *_ = put_record
    if_unchanged = (command.REVISION, 1)
    deletes: list[command.Operation] = [
        (command.DELETE, record_table, record_key, if_unchanged, None),
        (command.DELETE, "t", "k", if_unchanged, None),
    ]
    deleted = frame_after(written.header.end, [command.encode_batch(deletes)])
    report_commit(committed, "n1", log_of(written, deleted), term=1, index=2, new=[deleted])

    with pytest.raises(Violation, match=r"has 5.0 s, and expired after 4.900 s"):
        expiry.look(now_s=14.9)


def test_a_holder_that_writes_after_the_next_one() -> None:
    lock_numbers = (3, 7, 3)
    writes = [command.encode_put(GUARDED, "row", command.pack_value([number])) for number in lock_numbers]

    with pytest.raises(Violation, match=r"\[3, 7, 3\]"):
        Expiry(committed_by_n1(frame_after(BASE, writes))).finish()


@pytest.mark.parametrize(
    ("revisions", "violation"),
    [
        pytest.param((1, 2), "", id="a prefix of the log"),
        pytest.param((1, 3), "missed", id="a gap"),
        pytest.param((1, 3, 2), "order", id="out of order"),
        pytest.param((1, 1, 2), "twice", id="a duplicate"),
        pytest.param((1, 9), "does not have", id="not in the log"),
    ],
)
def test_a_watcher_and_the_log(revisions: tuple[int, ...], violation: str) -> None:
    """The log has the entries 1 to 3, and a watcher has received the changes with these `revisions`."""
    value = command.pack_value(0)
    puts = [command.encode_put("t", str(revision), value) for revision in (1, 2, 3)]
    committed = committed_by_n1(frame_after(BASE, puts))
    seen: list[Seen] = [(revision, str(revision), value) for revision in revisions]

    with pytest.raises(Violation, match=violation) if violation else nullcontext():
        check_watched(committed, "w", table="t", after=0, seen=seen)


@pytest.mark.parametrize(
    ("changes", "violation"),
    [
        pytest.param([(1, "a", 0), (2, "b", 2), (3, "a", 3), (4, "-b", 4)], "", id="every change"),
        pytest.param([(3, "a", 0), (2, "b", 2)], "", id="a listing with a newer row"),
        pytest.param([(3, "a", 2)], "", id="a listing without a row that is deleted later"),
        pytest.param([(2, "b", 2)], "row a is outdated", id="a lost row"),
        pytest.param([(1, "a", 0), (2, "b", 3)], "row a is outdated", id="a lost put"),
        pytest.param([(2, "b", 0), (3, "a", 4)], "row b is outdated", id="a lost delete"),
        pytest.param([(1, "a", 1), (1, "a", 1)], "twice", id="a duplicate"),
        pytest.param([(2, "a", 0)], "does not have", id="not in the log"),
    ],
)
def test_a_cache_and_the_log(changes, violation):
    """The log puts a, b and a, and deletes b. A change is (revision, key, since), and "-b" is a delete."""
    value = command.pack_value(0)
    writes = [command.encode_put("t", key, value) for key in "aba"]
    writes.append(command.encode_batch([(command.DELETE, "t", "b", None, None)]))
    committed = committed_by_n1(frame_after(BASE, writes))
    cached = [
        ((revision, key.removeprefix("-"), None if key.startswith("-") else value), since)
        for revision, key, since in changes
    ]

    with pytest.raises(Violation, match=violation) if violation else nullcontext():
        check_cached(committed, "w", "t", cached)
