"""Parts: a torn end is the end of the log, and corruption is not. A node's own log only adds to them."""

from __future__ import annotations

from pathlib import Path

import pytest

from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.log_check import check_log
from neumann.backup.archive.search import Query, search
from neumann.backup.archive.targets import parse_target
from neumann.env.disk import RealDisk
from neumann.errors import ArchiveGap, Corrupt, NeumannError
from neumann.format import names
from neumann.format.frame import decode_run
from neumann.format.segment import SEGMENT_HEADER_BYTES, SegmentHeader, encode_header
from neumann.storage.wal.segment_file import intact_frames
from tests.backup.restore.restoring import plan, request, run_restore
from tests.support.bits import flip
from tests.support.histories import Cluster, Rows, rows_in

DISK = RealDisk()


def written(root: Path, last: int = 9, value: str = "x") -> Cluster:
    """An archived segment with entry 1, and an open one with puts up to `last`."""
    cluster = Cluster.fresh(DISK, str(root), 1)
    cluster.seal()
    for index in range(2, last + 1):
        cluster.put(f"k{index}", value)
    return cluster


def stream(cluster: Cluster, first: int, last: int) -> Path:
    """Write these entries of the open segment to the archive, as one part."""
    data = Path(cluster.log.segments()[-1].path).read_bytes()
    intact = intact_frames(data, "")
    frames = decode_run(data[SEGMENT_HEADER_BYTES : intact.bytes])
    before = frames[first - 3].header.end if first > 2 else intact.header.previous
    header = SegmentHeader(intact.header.cluster_id, intact.header.timeline, first, before.term, before.chain)
    part = Path(cluster.archive, names.segment_name(header.timeline, first) + names.PART)
    part.write_bytes(encode_header(header) + b"".join(one.data for one in frames[first - 2 : last - 1]))
    return part


def problems(cluster: Cluster) -> set[type[NeumannError]]:
    return {type(error) for error in check_log(Catalog(DISK, cluster.archive), bodies=False).problems}


@pytest.mark.integration
def test_every_flipped_byte_of_a_part_is_noticed(tmp_path: Path) -> None:
    """Bug: `latest` ended silently before the corruption, and no check reported it."""
    cluster = written(tmp_path, 3)
    for offset in range(stream(cluster, 2, 3).stat().st_size):
        flip(stream(cluster, 2, 3), offset, bit=4)
        with pytest.raises(NeumannError) as refused:
            plan(cluster)
        assert refused.value.exit_code in (5, 6) and problems(cluster) == {type(refused.value)}, offset
    assert plan(cluster, parse_target(until_index=2)).path.cut.index == 2
    errors: list[NeumannError] = []
    assert len(list(search(Catalog(DISK, cluster.archive), Query(), errors))) == 1
    assert len(errors) == 1


def test_a_torn_part_is_the_end_of_the_log(tmp_path: Path) -> None:
    """After a crash, the file may have its new size, and zeros instead of its last sectors."""
    cluster = written(tmp_path, 3, "x" * 600)
    one_frame = stream(cluster, 2, 2).stat().st_size
    part = stream(cluster, 2, 3)
    original = part.read_bytes()
    cut = [
        (size, original[:size]) for size in (0, 30, 64, 80, one_frame - 1, one_frame + 9, len(original) - 1)
    ]
    zeroed = [(size, original[:size].ljust(len(original), b"\0")) for size in (0, 512, one_frame, 1024)]
    for size, data in cut + zeroed:
        part.write_bytes(data)
        assert plan(cluster).path.cut.index == (2 if size >= one_frame else 1), size
        assert not problems(cluster)


@pytest.mark.parametrize("offset", [20, -1], ids=["header", "frame"])
def test_a_corrupt_part_matters_until_another_file_has_its_entries(tmp_path: Path, offset: int) -> None:
    cluster = written(tmp_path)
    stream(cluster, 2, 4)
    flip(stream(cluster, 5, 6), offset, bit=4)
    stream(cluster, 7, 9)
    with pytest.raises(Corrupt):
        plan(cluster)
    stream(cluster, 2, 5)
    stream(cluster, 6, 7)
    assert plan(cluster).path.cut.index == 9
    assert Corrupt in problems(cluster)
    assert ArchiveGap not in problems(cluster)
    cluster.seal()
    assert plan(cluster).path.cut.index == 10
    assert not problems(cluster)


def restored_with(cluster: Cluster, node: Cluster, to: Path) -> Rows:
    run_restore(request(parse_target(until="latest"), cluster, str(to), include_tail=node.root))
    return rows_in(DISK, str(to))


@pytest.mark.parametrize("parts", [[(2, 7)], [(2, 4), (5, 7)]], ids=["directory", "bucket"])
@pytest.mark.parametrize("last", [1, 3, 6, 7, 9])
def test_a_tail_and_the_parts_count_as_far_as_either_reaches(
    tmp_path: Path, parts: list[tuple[int, int]], last: int
) -> None:
    """Bug: the open segment of a lagging node hid a longer part with the same first index."""
    cluster, node = written(tmp_path / "leader"), written(tmp_path / "node", last)
    for bounds in parts:
        stream(cluster, *bounds)
    assert restored_with(cluster, node, tmp_path / "r") == cluster.rows_at(max(7, last))


@pytest.mark.parametrize("parts", [[(2, 6)], [(2, 3), (4, 6)]], ids=["directory", "bucket"])
@pytest.mark.parametrize("stale", [1, 5])
@pytest.mark.parametrize("is_sealed", [False, True])
def test_an_uncommitted_tail_never_replaces_committed_parts(
    tmp_path: Path, parts: list[tuple[int, int]], stale: int, is_sealed: bool
) -> None:
    """A deposed leader has entries that the next one overwrote, and its log may be the longer one."""
    cluster, node = written(tmp_path / "leader", 3), written(tmp_path / "node", 3)
    cluster.fail_over()
    cluster.put("a", 1)
    cluster.put("b", 2)
    for bounds in parts:
        stream(cluster, *bounds)
    for number in range(stale):
        node.put("stale", number)
    if is_sealed:
        node.seal()
        node.put("stale", "too")
    assert restored_with(cluster, node, tmp_path / "r") == cluster.rows


@pytest.mark.parametrize("offset", [20, 70], ids=["header", "frame"])
def test_a_tail_replaces_a_corrupt_part_only_if_it_is_as_long(tmp_path: Path, offset: int) -> None:
    cluster = written(tmp_path / "leader")
    flip(stream(cluster, 2, 7), offset, bit=4)
    with pytest.raises(Corrupt):
        restored_with(cluster, written(tmp_path / "node", 6), tmp_path / "r")
    assert restored_with(cluster, cluster, tmp_path / "r") == cluster.rows


def test_a_tail_fills_in_for_a_missing_part(tmp_path: Path) -> None:
    cluster = written(tmp_path / "leader")
    stream(cluster, 2, 3)
    stream(cluster, 6, 9)
    assert restored_with(cluster, written(tmp_path / "node", 7), tmp_path / "r") == cluster.rows


def test_a_part_that_a_crash_left_blank_hides_no_tail(tmp_path: Path) -> None:
    cluster = written(tmp_path)
    stream(cluster, 2, 9).write_bytes(bytes(4096))
    assert restored_with(cluster, cluster, tmp_path / "r") == cluster.rows
