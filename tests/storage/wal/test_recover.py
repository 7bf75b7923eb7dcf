"""How a starting node recovers a write-ahead log that is torn, corrupt, missing or not its own.

The sync mark, which `bench.mark()` writes, records how far the log is known to be durable. Bad bytes after it
are a torn write: recovery cuts them off and saves a copy in `bench.aside`. Bad bytes before it are
corruption: `refused` checks that recovery then changes nothing, and `bench.give_up()` accepts the loss.
`loss.tail` is the last frame that may have been acknowledged, if that is known. The *manifest* names the
index up to which the table files hold the writes.

`Bench` (bench.py) drives a write-ahead log. `bench.append("..3S")` writes one frame (a batch of entries) for
each character: "." has one entry, a digit that many, "m" is a marker, and "S" is the seal that ends a segment
file. `bench.log.locate(after, last)` returns the (path, offset, length) of those entries.

"R12" cites a rule in docs/internals/architecture.md, and "Bug 10" the list in tests/known_bugs.py.
"""

import posixpath
from collections.abc import Callable
from random import Random

import pytest

from neumann.env.files import read_file, write_new
from neumann.errors import Corrupt, StorageFailed, WrongHistory
from neumann.format import names
from neumann.format import segment as segment_format
from neumann.format.frame import HEADER_BYTES, Frame
from neumann.format.ids import LogPoint, Timeline
from neumann.format.segment import SEGMENT_HEADER_BYTES, SegmentHeader
from neumann.storage.wal import Expected, Log, Synced
from tests.sim.disk import SimDisk
from tests.storage.wal.bench import (
    BASE,
    CLUSTER,
    SEGMENT_BYTES,
    Bench,
    overwrite,
    paths,
    refused,
    run_of,
    three_segments,
)


@pytest.fixture
def bench() -> Bench:
    """A closed log with the frames 1, 2, seal 3 | 4..6, 7, seal 8 | 9, 10, 11..13, and its sync mark at 9."""
    return three_segments()


def test_an_intact_log(bench: Bench) -> None:
    staged = bench.staged
    recovery = bench.recover()

    assert recovery.cut is None
    assert recovery.strays == ()
    assert recovery.base == BASE
    assert bench.staged == staged
    assert [f.header for f in staged] == recovery.headers

    # The log can continue.
    bench.append(".S.", term=4)
    bench.mark()
    bench.recover()


@pytest.mark.integration
def test_every_flipped_byte_at_or_below_the_mark_is_corruption_and_above_it_a_torn_batch() -> None:
    bench = Bench(SimDisk()).create()
    bench.append(".S2")
    bench.mark()
    bench.append("..")
    bench.log.close()
    _, mark = bench.mark_file.read()
    intact_frames = bench.staged
    disk = bench.disk
    assert isinstance(disk, SimDisk)

    sealed_segment, open_segment = bench.log.segments()
    # The sealed file is trimmed. In the open one, also flip the first 50 of the zeros after the last frame.
    for segment, size in ((sealed_segment, sealed_segment.bytes), (open_segment, open_segment.bytes + 50)):
        for offset in range(size):
            bench.use_copy_of(disk).flip(segment.path, offset, bit=offset % 8)

            if offset < SEGMENT_HEADER_BYTES:
                # A segment's header is rebuilt.
                assert bench.recover().repaired == (segment.path,)
                assert bench.staged == intact_frames
                original_header = read_file(disk, segment.path)[:SEGMENT_HEADER_BYTES]
                assert read_file(bench.disk, segment.path)[:SEGMENT_HEADER_BYTES] == original_header
            elif segment is sealed_segment or offset < mark.offset:
                # Corruption is refused, until the loss is accepted.
                refused(bench, "once durable")
                _, loss = bench.give_up()
                assert loss.tail in (None, intact_frames[-1].header.end)
                assert bench.staged == intact_frames[: len(bench.staged)]
                assert bench.log.last.index < mark.index
                assert bench.recover().cut is None
            else:
                # A torn write is cut off and saved, and the log can continue.
                recovery = bench.recover()
                assert recovery.cut is not None
                assert recovery.cut.kept
                assert bench.staged == intact_frames[: len(bench.staged)]
                assert bench.log.last.index >= mark.index
                assert read_file(bench.disk, recovery.cut.kept[0]).strip(b"\0")
                assert bench.recover().cut is None
                bench.append("..", term=9)


def test_every_length_of_a_file_that_ends_early(bench: Bench) -> None:
    disk = bench.disk
    _, mark = bench.mark_file.read()
    assert isinstance(disk, SimDisk)

    for number, segment in enumerate(bench.log.segments()):
        for size in range(0, segment.bytes, 7):
            bench.use_copy_of(disk)
            overwrite(bench.disk, segment.path, b"", size=size)

            is_cut_before_the_mark = number < 2 or size < mark.offset  # The mark is in the third segment.
            if is_cut_before_the_mark:
                refused(bench, "log")
            else:
                bench.recover()
                assert bench.log.last.index in (9, 10)


@pytest.mark.parametrize("number", [0, 1, 2])
def test_a_missing_segment_at_or_below_the_mark(bench: Bench, number: int) -> None:
    bench.disk.unlink(paths(bench)[number])
    refused(bench, "missing|corrupt|sync mark")


def test_a_missing_log(bench: Bench) -> None:
    for path in paths(bench):
        bench.disk.unlink(path)
    assert "entries up to 9 were once durable" in refused(bench, "the log is missing")


def test_the_message_names_file_offset_and_index_range(bench: Bench) -> None:
    path, offset, length = bench.log.locate(3, 6)[0]
    assert isinstance(bench.disk, SimDisk)
    bench.disk.flip(path, offset + length - 1, bit=0)  # the last byte of frame 4..6
    message = refused(bench, r"entries 4\.\.9 are concerned: entries 4\.\.6 at offset 64 fail")

    assert f"{path}, offset {offset}" in message


def test_a_body_below_the_manifest_is_left_to_the_scrub(bench: Bench) -> None:
    """Recovery does not read the bodies that the manifest covers. The scrub, a background check, does."""
    path, offset, length = bench.log.locate(3, 6)[0]
    assert isinstance(bench.disk, SimDisk)
    bench.disk.flip(path, offset + length - 1, bit=0)  # the last byte of frame 4..6
    bench.manifest_point = bench.staged[4].header.end  # index 7
    _, mark = bench.mark_file.read()
    expected = Expected(mark, bench.manifest_point)
    log, _ = Log.recover(bench.files, expected, SEGMENT_BYTES, bench.aside)

    with pytest.raises(Corrupt):
        log.read_frames(3, 6)


def test_a_torn_batch_is_cut_also_when_valid_frames_follow(bench: Bench) -> None:
    """Bug 10: a batch that a crash had torn could not be repaired, and the node never started again."""
    # Zero frame 10, which is after the mark. Frame 11..13 stays intact.
    path, offset, length = bench.log.locate(9, 10)[0]
    overwrite(bench.disk, path, bytes(length), offset)

    recovery = bench.recover()
    assert recovery.cut is not None
    assert bench.log.last.index == 9
    assert (recovery.cut.path, recovery.cut.offset, recovery.cut.first_index) == (path, offset, 10)

    # The copy has the zeros and the frame after them.
    [kept] = recovery.cut.kept
    assert posixpath.dirname(kept) == bench.aside
    assert kept.endswith(f".wal.{offset}.torn")

    copied = read_file(bench.disk, kept)
    assert copied[:length] == bytes(length)
    assert len(copied) == recovery.cut.bytes
    assert copied.strip(b"\0")


def test_segments_after_a_torn_one_are_set_aside(bench: Bench) -> None:
    bench.recover()
    bench.append(".S.S.", term=2)
    bench.log.close()
    path, offset, _ = bench.log.locate(10, 13)[0]
    later = [posixpath.basename(later_path) for later_path in paths(bench)[3:]]
    assert isinstance(bench.disk, SimDisk)
    bench.disk.flip(path, offset, bit=1)

    recovery = bench.recover()
    assert recovery.cut is not None
    assert bench.log.last.index == 10

    kept = [posixpath.basename(kept_path) for kept_path in recovery.cut.kept]
    assert kept == [f"{posixpath.basename(path)}.{offset}.torn", *reversed(later)]
    assert set(kept) == set(bench.disk.list(bench.aside))


def test_what_was_set_aside_before_is_never_replaced(bench: Bench) -> None:
    """Two starts cut at the same place, or find the same stray file, and use the same directory (R12)."""
    stray = posixpath.join(bench.wal, names.segment_name(Timeline(7, 7), 1))
    path, offset, _ = bench.log.locate(9, 10)[0]

    for content in (b"first", b"second"):
        overwrite(bench.disk, path, content, offset)
        write_new(bench.disk, stray, content)
        bench.recover()
        bench.log.close()

    kept = {
        name: read_file(bench.disk, posixpath.join(bench.aside, name))
        for name in bench.disk.list(bench.aside)
    }
    torn = f"{posixpath.basename(path)}.{offset}.torn"
    name = posixpath.basename(stray)

    assert kept.keys() == {name, f"{name}.2", torn, f"{torn}.2"}
    assert (kept[name], kept[f"{name}.2"]) == (b"first", b"second")
    assert kept[torn].startswith(b"first")
    assert kept[f"{torn}.2"] == b"second"


def test_segments_after_a_gap_above_the_mark_are_set_aside(bench: Bench) -> None:
    bench.recover()
    bench.append(".S.S.", term=2)
    bench.log.close()
    bench.disk.unlink(paths(bench)[3])

    recovery = bench.recover()
    assert recovery.cut is not None

    assert bench.log.last.index == 15
    assert bench.disk.list(bench.aside) == [posixpath.basename(path) for path in recovery.cut.kept]


def test_a_segment_whose_creation_was_cut_short_leaves_no_trace(bench: Bench) -> None:
    bench.recover()
    bench.append("S", term=2)
    bench.log.close()
    overwrite(bench.disk, paths(bench)[-1], b"", size=0)

    recovery = bench.recover()
    assert recovery.cut is None
    assert not bench.disk.exists(bench.aside)
    assert len(bench.log.segments()) == 4
    assert bench.log.segments()[2].sealed
    bench.append(".")


def test_an_empty_segment_that_the_mark_names_is_missing(bench: Bench) -> None:
    bench.recover()
    bench.append("S", term=2)
    bench.mark()
    bench.log.close()
    overwrite(bench.disk, paths(bench)[-1], b"", size=0)
    refused(bench, "lost the segment that the sync mark names")

    _, loss = bench.give_up()
    assert loss.tail is None
    assert bench.log.last.index == 14


def test_an_empty_segment_that_is_missing_after_an_orderly_stop_is_made_again(bench: Bench) -> None:
    bench.recover()
    bench.append("S", term=2)
    bench.mark_file.write(bench._mark(bench.log.synced)._replace(clean=True))
    bench.log.close()
    bench.disk.unlink(paths(bench)[-1])

    bench.recover()

    assert bench.log.last.index == 14
    assert len(bench.log.segments()) == 4


# Corruption between the manifest and the mark.


def test_corruption_is_cut_with_a_copy_and_the_acknowledged_frames_after_it_are_known(bench: Bench) -> None:
    path, offset, _ = bench.log.locate(6, 7)[0]
    end = bench.log.last
    assert isinstance(bench.disk, SimDisk)
    bench.disk.flip(path, offset + 20, bit=0)  # in the header of frame 7

    recovery, loss = bench.give_up()
    assert loss.tail == end
    assert loss.end.point.index == 6
    assert "entries 7..9 are concerned" in loss.text
    assert bench.log.last.index == 6

    assert recovery.cut is not None
    assert len(recovery.cut.kept) == 2, "the rest of the second segment, and the third"
    assert recovery.before == ()

    # The next start finds nothing to cut, and the log can continue.
    assert bench.recover().cut is None

    bench.append("..", term=5)
    bench.mark()
    bench.recover()


def test_a_log_that_ends_below_the_mark_lost_an_unknown_tail(bench: Bench) -> None:
    """Zeros at the end, a shorter file, or a missing file: nothing shows how far the log went."""
    path, offset, _ = bench.log.locate(8, 9)[0]
    disk = bench.disk
    assert isinstance(disk, SimDisk)

    for corruption in ("zeros", "short", "gone"):
        # Lose frame 9, which the mark names, and everything after it.
        bench.use_copy_of(disk)
        if corruption == "gone":
            bench.disk.unlink(path)
        else:
            overwrite(bench.disk, path, b"", size=offset)
            overwrite(bench.disk, path, b"", size=offset if corruption == "short" else SEGMENT_BYTES)

        _, loss = bench.give_up()
        assert loss.tail is None
        assert bench.log.last.index == 8
        assert bench.recover().cut is None


def test_after_an_orderly_stop_nothing_followed_the_mark(bench: Bench) -> None:
    bench.recover()
    bench.mark_file.write(bench._mark(bench.log.synced)._replace(clean=True))
    end = bench.log.last
    bench.log.close()
    bench.disk.unlink(paths(bench)[2])

    _, loss = bench.give_up()

    assert loss.tail == end


# Segments, marks and manifests that do not belong to this log.


def test_segments_of_another_timeline_are_set_aside(bench: Bench) -> None:
    stray = names.segment_name(Timeline(7, 7), 1)
    write_new(bench.disk, posixpath.join(bench.wal, stray), b"whatever")
    write_new(bench.disk, posixpath.join(bench.wal, "notes.txt"), b"not ours")

    recovery = bench.recover()
    assert recovery.strays == (stray,)
    assert recovery.cut is None
    assert bench.disk.list(bench.aside) == [stray]
    assert "notes.txt" in bench.disk.list(bench.wal)


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda header: header._replace(cluster_id=b"x" * 16), id="another cluster id"),
        pytest.param(lambda header: header._replace(timeline=Timeline(1, 5)), id="another timeline"),
    ],
)
def test_a_segment_of_another_cluster_is_refused(
    bench: Bench, change: Callable[[SegmentHeader], SegmentHeader]
) -> None:
    path = paths(bench)[1]
    header = segment_format.decode_header(read_file(bench.disk, path), path)
    overwrite(bench.disk, path, segment_format.encode_header(change(header)))

    with pytest.raises(WrongHistory) as failure:
        bench.recover()
    assert path in str(failure.value)
    assert CLUSTER.hex() in str(failure.value)


def test_a_mark_of_another_disk_is_refused(bench: Bench) -> None:
    _, mark = bench.mark_file.read()
    for other_mark in (mark._replace(chain=1), mark._replace(term=3), mark._replace(offset=mark.offset - 1)):
        bench.mark_file.write(other_mark)
        refused(bench, "where the sync mark names one")


def test_a_manifest_of_another_node_is_refused(bench: Bench) -> None:
    # Its point has another chain (checksum) than the frame that ends at 6.
    bench.manifest_point = LogPoint(index=6, term=1, chain=12345)
    refused(bench, "where the store's manifest names one")

    # Its index is inside the frame 4..6.
    bench.manifest_point = bench.staged[3].header.end._replace(index=5)
    refused(bench, "where the store's manifest names one")


def test_a_log_that_begins_after_the_manifest_is_refused(bench: Bench) -> None:
    bench.recover()
    bench.drop(8)
    bench.manifest_point = bench.staged[0].header.end._replace(index=2)

    refused(bench, "starts after the store's newest manifest")


def test_a_mark_below_the_log_is_harmless_if_the_manifest_reaches_it(bench: Bench) -> None:
    mark = bench.log.position(2)
    bench.recover()
    bench.drop(8)
    bench.mark(mark)
    bench.log.close()

    assert bench.recover().base.index == 8


@pytest.mark.parametrize("later_frames", ["", ".3"])
def test_a_mark_at_the_end_of_the_segment_that_was_dropped_last(later_frames: str) -> None:
    """Bug: the log was dropped up to the end of a segment while the mark still named that end, and not the
    next segment. After a crash, the log was taken for another disk's, and refused."""
    bench = Bench(SimDisk()).create()
    bench.append(".2S" + later_frames)
    sealed = bench.log.segments()[0]
    end = bench.log.end_at(4)
    assert end is not None
    assert sealed.last_index == 4

    mark = Synced(sealed.first_index, sealed.bytes, end)

    bench.drop(4)
    bench.mark(mark)
    bench.log.close()
    recovery = bench.recover()
    assert recovery.base == end
    assert recovery.cut is None

    # A mark with another checksum is still refused.
    bench.mark(mark._replace(point=end._replace(chain=1)))
    refused(bench, "where the sync mark names one")

    # So is a mark that places this point in the remaining segment.
    bench.mark(mark._replace(segment_first=5, offset=mark.offset))
    refused(bench, "where the sync mark names one")


def test_frames_of_a_lost_truncation_do_not_come_back(bench: Bench) -> None:
    """A new frame replaces the start of an old tail. The rest of the old bytes must not be read."""
    bench.recover()
    bench.append("9")
    bench.append(".", term=2, after=10)
    bench.log.close()

    path, offset, _ = bench.log.locate(10, 11)[0]
    body_bytes = 5 + 40  # an array header and one entry
    assert not any(read_file(bench.disk, path)[offset + HEADER_BYTES + body_bytes :])

    bench.recover()
    assert bench.log.last == run_of(bench.staged[-2].header.end, ".", 2)[0].header.end


@pytest.mark.parametrize("kinds", [".3.", ".S3", "S"])
def test_frames_whose_sync_failed_are_written_again_before_they_are_trusted(kinds: str) -> None:
    """After a failed fsync a node restarted and found its frames in the page cache. It synced pages that the
    system took for clean, acknowledged the frames, and lost them in the next power failure."""
    disk = SimDisk()
    bench = Bench(disk).create()
    bench.append("..3")
    bench.mark()
    bench.stage(kinds)
    disk.fail_sync(".wal")
    with pytest.raises(StorageFailed):
        bench.write()

    # The process restarts. Whatever it finds must then survive a power failure.
    disk = disk.kill()
    recovered_frames = _recover_frames(disk)
    assert bench.staged[: len(recovered_frames)] == recovered_frames
    assert _recover_frames(disk.crash(Random(1))) == recovered_frames


def _recover_frames(disk: SimDisk) -> list[Frame]:
    """Open the log as the next process does, and return its frames."""
    bench = Bench(disk)
    mark = bench.mark_file.repair()
    expected = Expected(mark, bench.manifest_point)
    bench.log, _ = Log.recover(bench.files, expected, SEGMENT_BYTES, bench.aside)
    return bench.held()


def test_a_seal_without_its_next_segment_gets_one(bench: Bench) -> None:
    bench.recover()
    bench.append("S", term=2)
    bench.log.close()
    bench.disk.unlink(paths(bench)[-1])

    bench.recover()

    assert [segment.sealed for segment in bench.log.segments()] == [True, True, True, False]
    assert bench.log.synced == (15, SEGMENT_HEADER_BYTES, bench.log.last)


def test_corruption_below_a_durable_manifest_is_no_torn_batch_even_if_the_mark_is_late() -> None:
    """The mark lags by up to 20 ms. If the start falls back to the previous manifest, corruption at the
    newest one's position looks like a torn batch. The log would be cut there without recording a loss.
    """
    disk = SimDisk()
    bench = Bench(disk).create()
    bench.append("..m.")
    bench.log.close()
    marker = bench.staged[2].header
    path, offset, _ = bench.log.locate(marker.first_index - 1, marker.last_index)[0]
    disk.flip(path, offset + 1, bit=0)

    # The mark is still at index 0. Only `durable_index` shows that the marker was once durable.
    _, loss = bench.give_up(durable_index=marker.last_index)
    assert loss.tail is None
    assert loss.end.point == bench.log.last
    assert bench.log.last.index == marker.first_index - 1
