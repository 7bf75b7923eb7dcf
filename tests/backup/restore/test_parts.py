"""Restores from parts: a torn end is the end of the log, but corruption is an error.

A part is an archived file with committed frames of a segment that is not sealed yet. A directory gets one
growing part, and a bucket several small ones. A tail is a node's own log, which `include_tail` adds to a
restore; it can extend the parts, but never overrides them. `plan(cluster).path.cut.index` is the last entry
that a restore to `latest` would have.
"""

from pathlib import Path

import pytest

from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.log_check import check_log
from neumann.backup.archive.search import EntryQuery, search
from neumann.backup.archive.targets import parse_target
from neumann.env.disk import RealDisk
from neumann.errors import ArchiveGap, Corrupt, NeumannError, WrongHistory
from neumann.format import names
from neumann.format.frame import decode_run
from neumann.format.segment import SEGMENT_HEADER_BYTES, SegmentHeader, encode_header
from neumann.storage.wal.segment_file import intact_frames
from tests.backup.restore.restoring import plan, restore_options, run_restore
from tests.support.bits import flip
from tests.support.histories import Cluster, Rows, rows_in

DISK = RealDisk()


def cluster_with_open_segment(root: Path, last: int = 9, value: str = "x") -> Cluster:
    """Return a cluster with entry 1 in an archived segment, and puts up to index `last` in the open one."""
    cluster = Cluster.fresh(DISK, str(root), 1)
    cluster.seal()
    for index in range(2, last + 1):
        cluster.put(f"k{index}", value)
    return cluster


def archive_part(cluster: Cluster, first: int, last: int) -> Path:
    """Write the entries `first` to `last` of the open segment to the archive as a part. Returns its path."""
    data = Path(cluster.log.segments()[-1].path).read_bytes()
    intact = intact_frames(data, "")
    frames = decode_run(data[SEGMENT_HEADER_BYTES : intact.bytes])

    # Each frame has one entry, and frames[0] is entry 2. The header links to the entry before `first`.
    before = frames[first - 3].header.end if first > 2 else intact.header.previous
    header = SegmentHeader(intact.header.cluster_id, intact.header.timeline, first, before.term, before.chain)
    part = Path(cluster.archive, names.segment_name(header.timeline, first) + names.PART)
    part.write_bytes(encode_header(header) + b"".join(frame.data for frame in frames[first - 2 : last - 1]))
    return part


def problem_types(cluster: Cluster) -> set[type[NeumannError]]:
    """Return the classes of the errors that a check of the archive finds."""
    return {type(error) for error in check_log(Catalog(DISK, cluster.archive), bodies=False).problems}


@pytest.mark.integration
def test_every_flipped_byte_of_a_part_is_noticed(tmp_path: Path) -> None:
    """Bug: `latest` ended silently before the corruption, and no check reported it."""
    cluster = cluster_with_open_segment(tmp_path, last=3)

    for offset in range(archive_part(cluster, 2, 3).stat().st_size):
        flip(archive_part(cluster, 2, 3), offset, bit=4)
        with pytest.raises(NeumannError) as refused:
            plan(cluster)
        assert refused.value.exit_code in (Corrupt.exit_code, WrongHistory.exit_code), offset
        assert problem_types(cluster) == {type(refused.value)}, offset

    # The last flip is in entry 3. Entry 2 can still be restored and searched.
    assert plan(cluster, parse_target(until_index=2)).path.cut.index == 2
    errors: list[NeumannError] = []
    assert len(list(search(Catalog(DISK, cluster.archive), EntryQuery(), errors))) == 1
    assert len(errors) == 1


def test_a_torn_part_is_the_end_of_the_log(tmp_path: Path) -> None:
    """After a crash, the file may have its new size, and zeros instead of its last sectors."""
    cluster = cluster_with_open_segment(tmp_path, last=3, value="x" * 600)
    first_frame_end = archive_part(cluster, 2, 2).stat().st_size
    part = archive_part(cluster, 2, 3)
    original = part.read_bytes()

    # Cuts within the header, at its end, and within either frame.
    sizes = (0, 30, SEGMENT_HEADER_BYTES, 80, first_frame_end - 1, first_frame_end + 9, len(original) - 1)
    cut = [(size, original[:size]) for size in sizes]
    zeroed = [(size, original[:size].ljust(len(original), b"\0")) for size in (0, 512, first_frame_end, 1024)]

    for size, data in cut + zeroed:
        part.write_bytes(data)
        assert plan(cluster).path.cut.index == (2 if size >= first_frame_end else 1), size
        assert not problem_types(cluster)


@pytest.mark.parametrize("offset", [20, -1], ids=["header", "frame"])
def test_a_corrupt_part_matters_until_another_file_has_its_entries(tmp_path: Path, offset: int) -> None:
    cluster = cluster_with_open_segment(tmp_path)
    archive_part(cluster, 2, 4)
    flip(archive_part(cluster, 5, 6), offset, bit=4)
    archive_part(cluster, 7, 9)

    with pytest.raises(Corrupt):
        plan(cluster)

    # Two other parts now cover the entries 5 and 6. Only a check still reports the corrupt file.
    archive_part(cluster, 2, 5)
    archive_part(cluster, 6, 7)
    assert plan(cluster).path.cut.index == 9
    assert Corrupt in problem_types(cluster)
    assert ArchiveGap not in problem_types(cluster)

    # The sealed segment replaces all parts.
    cluster.seal()
    assert plan(cluster).path.cut.index == 10
    assert not problem_types(cluster)


def restore_with_tail(cluster: Cluster, node: Cluster, to: Path) -> Rows:
    """Restore the cluster's archive to `latest` with the log of `node` as the tail, and return the rows."""
    run_restore(restore_options(parse_target(until="latest"), cluster, str(to), include_tail=node.root))
    return rows_in(DISK, str(to))


@pytest.mark.parametrize("parts", [[(2, 7)], [(2, 4), (5, 7)]], ids=["directory", "bucket"])
@pytest.mark.parametrize("last", [1, 3, 6, 7, 9])
def test_a_tail_and_the_parts_count_as_far_as_either_reaches(
    tmp_path: Path, parts: list[tuple[int, int]], last: int
) -> None:
    """Bug: the open segment of a lagging node hid a longer part with the same first index."""
    cluster, node = (
        cluster_with_open_segment(tmp_path / "leader"),
        cluster_with_open_segment(tmp_path / "node", last),
    )
    for bounds in parts:
        archive_part(cluster, *bounds)

    assert restore_with_tail(cluster, node, tmp_path / "r") == cluster.rows_at(max(7, last))


@pytest.mark.parametrize("parts", [[(2, 6)], [(2, 3), (4, 6)]], ids=["directory", "bucket"])
@pytest.mark.parametrize("stale_puts", [1, 5])
@pytest.mark.parametrize("is_sealed", [False, True])
def test_an_uncommitted_tail_never_replaces_committed_parts(
    tmp_path: Path, parts: list[tuple[int, int]], stale_puts: int, is_sealed: bool
) -> None:
    """A deposed leader has entries that the next one overwrote, and its log may be the longer one."""
    cluster = cluster_with_open_segment(tmp_path / "leader", last=3)
    node = cluster_with_open_segment(tmp_path / "node", last=3)

    # The new leader commits the entries 4..6.
    cluster.fail_over()
    cluster.put("a", 1)
    cluster.put("b", 2)
    for bounds in parts:
        archive_part(cluster, *bounds)

    # The deposed one writes others at the same indexes.
    for number in range(stale_puts):
        node.put("stale", number)
    if is_sealed:
        node.seal()
        node.put("stale", "too")

    assert restore_with_tail(cluster, node, tmp_path / "r") == cluster.rows


@pytest.mark.parametrize("offset", [20, 70], ids=["header", "frame"])
def test_a_tail_replaces_a_corrupt_part_only_if_it_is_as_long(tmp_path: Path, offset: int) -> None:
    cluster = cluster_with_open_segment(tmp_path / "leader")
    flip(archive_part(cluster, 2, 7), offset, bit=4)

    with pytest.raises(Corrupt):
        restore_with_tail(cluster, cluster_with_open_segment(tmp_path / "node", last=6), tmp_path / "r")
    assert restore_with_tail(cluster, cluster, tmp_path / "r") == cluster.rows


def test_a_tail_fills_in_for_a_missing_part(tmp_path: Path) -> None:
    cluster = cluster_with_open_segment(tmp_path / "leader")
    archive_part(cluster, 2, 3)
    archive_part(cluster, 6, 9)
    assert (
        restore_with_tail(cluster, cluster_with_open_segment(tmp_path / "node", last=7), tmp_path / "r")
        == cluster.rows
    )


def test_a_part_that_a_crash_left_blank_hides_no_tail(tmp_path: Path) -> None:
    cluster = cluster_with_open_segment(tmp_path)
    archive_part(cluster, 2, 9).write_bytes(bytes(4096))
    assert restore_with_tail(cluster, cluster, tmp_path / "r") == cluster.rows
