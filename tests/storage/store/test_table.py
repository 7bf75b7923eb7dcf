"""Table files (SSTables): rows read back as written, corrupt bytes are found, and the format is frozen.

A file has sorted rows in compressed blocks, filters, an index and a footer. A filter holds the fingerprints
of the keys of FILTER_BLOCKS blocks, and so rules out absent rows without reading a block. The file is named
after the digest in its `TableRef`.

A row's address is "table NUL key", and its version is (value, revision, time), with None as a deleted value.
`get` may read the disk. `peek` never waits for it, and returns COLD if it would have to.
"""

import os
import random
import tracemalloc
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from pathlib import Path

import lz4.block
import pytest

from neumann.env import linux
from neumann.env.disk import FileByPath, RealDisk
from neumann.errors import Corrupt, FormatTooNew
from neumann.format import names
from neumann.format.checksum import crc32c
from neumann.format.manifest import TableRef
from neumann.format.table import (
    FILTER_BLOCKS,
    FOOTER_BYTES,
    Columns,
    Version,
    encode_filter,
    fingerprint_of,
    fingerprints_of,
)
from neumann.storage.store.cache import BlockCache
from neumann.storage.store.table_reader import COLD, ForeignTable, PeekResult, ScanOptions, Table
from neumann.storage.store.table_writer import write_runs
from tests.sim.disk import SimDisk
from tests.support.page_cache import has_page_cache
from tests.support.rows import Rows, in_order, pairs, some_rows, sorted_columns
from tests.support.tables import write_table

DISK = RealDisk()


def write(directory: Path, rows: Rows, block_bytes: int = 256) -> tuple[TableRef, Path]:
    """Write a table file, and return its reference and path."""
    ref = write_table(DISK, str(directory), in_order(rows), block_bytes)
    assert ref is not None
    return ref, directory / names.table_name(ref.digest)


def get(table: Table, row: str) -> Version | None:
    return table.get(row, fingerprint_of(row))


def peek(table: Table, row: str) -> PeekResult:
    return table.peek(row, fingerprint_of(row))


def test_every_row_is_found_and_no_other(tmp_path: Path) -> None:
    rows = some_rows(random.Random(1), 400)
    ref, path = write(tmp_path, rows)
    table = Table(DISK, str(path), ref)

    assert {row: get(table, row) for row in rows} == rows
    for row in ("", "t", "t\0", "t\x000000x", "zzz", "ü\0~"):
        assert get(table, row) is None

    assert (ref.rows, ref.tombstones) == (len(rows), sum(v[0] is None for v in rows.values()))
    assert (ref.first_key, ref.last_key) == (min(rows), max(rows))
    table.verify()


def with_filters(path: Path, ref: TableRef, rows: Rows) -> Table:
    """Open the table, and load its only filter by looking up an absent row. No block is cached yet."""
    table = Table(DISK, str(path), ref, BlockCache(1 << 20))
    assert len(table._first_keys) <= FILTER_BLOCKS
    get(table, min(rows) + "-")
    return table


def peek_page_cache(table: Table, row: str) -> PeekResult:
    return table.peek(row, fingerprint_of(row), tries_page_cache=True)


def test_a_peek_decodes_a_block_of_the_page_cache_without_a_blocking_read(
    tmp_path: Path, monkeypatch
) -> None:
    rows = some_rows(random.Random(1), 40)
    ref, path = write(tmp_path, rows, block_bytes=1024)
    table = with_filters(path, ref, rows)
    monkeypatch.delattr(os, "pread")  # Any blocking read now fails.

    assert {peek(table, row) for row in rows} == {COLD}
    expected = rows if has_page_cache(path) else dict.fromkeys(rows, COLD)
    assert {row: peek_page_cache(table, row) for row in rows} == expected


@pytest.mark.parametrize("fault", ["not cached", "partly cached", "corrupt", "large"])
def test_a_peek_leaves_all_other_blocks_to_a_blocking_read(tmp_path: Path, monkeypatch, fault: str) -> None:
    rows: Rows = {"t\0a": (bytes(100_000 if fault == "large" else 100), 1, 1), "t\0b": (b"\x01", 2, 2)}
    ref, path = write(tmp_path, rows, block_bytes=1 << 20)
    table = with_filters(path, ref, rows)

    if fault == "corrupt":
        content = bytearray(path.read_bytes())
        content[table._opened.starts[1] - 1] ^= 1  # the last byte of the first block
        path.chmod(0o600)
        path.write_bytes(content)
    elif fault == "not cached":
        monkeypatch.setattr(linux, "read_cached", lambda *_: 0)
    elif fault == "partly cached":
        monkeypatch.setattr(linux, "read_cached", lambda *_: 1)

    assert peek_page_cache(table, "t\0a") is COLD
    if fault == "corrupt":
        with pytest.raises(Corrupt):
            get(table, "t\0a")
    else:
        assert get(table, "t\0a") == rows["t\0a"]


def test_a_table_without_rows_is_no_table(tmp_path: Path) -> None:
    assert write_table(DISK, str(tmp_path), [], 256) is None
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("reading", [ScanOptions(1), ScanOptions(3), ScanOptions(3, cached_blocks=2)])
def test_runs_of_a_range_are_that_range(tmp_path: Path, reverse: bool, reading: ScanOptions) -> None:
    rng = random.Random(2)
    rows = some_rows(rng, 120)
    ref, path = write(tmp_path, rows)
    table = Table(DISK, str(path), ref, BlockCache(1 << 20))
    bounds = ["", "t\0", *rng.choices(sorted(rows), k=8), "ü\0", "zz"]

    for start in bounds:
        for stop in [*bounds, None]:
            runs = [pairs(run) for run in table.chunks(start, stop, reverse, *reading)]
            scanned = [pair for run in (reversed(runs) if reverse else runs) for pair in run]
            expected = [
                (row, version)
                for row, version in in_order(rows)
                if start <= row and (stop is None or row < stop)
            ]
            assert scanned == expected


def test_blocks_do_not_depend_on_how_the_rows_came(tmp_path: Path) -> None:
    """A merge passes rows in batches that depend on its inputs. The file must not depend on them.

    See rule R5 in docs/internals/architecture.md.
    """
    rng = random.Random(3)
    rows = sorted_columns(some_rows(rng, 300))
    ref, path = write(tmp_path, dict(pairs(rows)))
    data = path.read_bytes()

    for _ in range(20):
        cuts = sorted({0, len(rows.keys), *rng.choices(range(len(rows.keys)), k=rng.randrange(40))})
        runs: list[Columns] = [rows.cut(a, b) for a, b in pairwise(cuts)]
        path.unlink()
        assert write_runs(DISK, str(tmp_path), runs, 256) == ref
        assert path.read_bytes() == data
    assert [entry.name for entry in tmp_path.iterdir()] == [path.name]


def test_the_format_is_frozen(tmp_path: Path) -> None:
    """Feature level 1: these digests are in the manifests of every cluster."""
    rows: Rows = {f"t\0{n:03d}": (None if n % 7 == 0 else b"\xa1x" * n, n + 1, n * 10) for n in range(50)}
    ref, _ = write(tmp_path, rows)
    assert ref.digest.hex() == "7bf726a516df9ad535b98b619126a8e0ba2a9522d85271f836d60740dd2ee30f"
    assert (ref.rows, ref.tombstones, ref.raw_bytes) == (50, 8, 2666)


@pytest.mark.integration
@pytest.mark.parametrize("read", [Table.verify, Table.check])
def test_every_corrupt_byte_is_found(tmp_path: Path, read: Callable[[Table], None]) -> None:
    ref, path = write(tmp_path, some_rows(random.Random(4), 12), block_bytes=100)
    data = bytearray(path.read_bytes())

    for position in range(len(data)):
        data[position] ^= 1 << position % 8
        path.write_bytes(data)
        with pytest.raises((Corrupt, FormatTooNew), match=path.name):
            read(Table(DISK, str(path), ref))
        data[position] ^= 1 << position % 8


@pytest.mark.parametrize("keep", [0, 7, 8, 60, 111, -FOOTER_BYTES - 1, -FOOTER_BYTES, -1])
def test_a_short_file_is_found(tmp_path: Path, keep: int) -> None:
    ref, path = write(tmp_path, some_rows(random.Random(4), 12), block_bytes=100)
    path.write_bytes(path.read_bytes()[:keep])
    with pytest.raises(Corrupt, match=path.name):
        Table(DISK, str(path), ref)


def test_a_corrupt_block_is_not_served_and_its_neighbours_are(tmp_path: Path) -> None:
    rows = some_rows(random.Random(5), 40)
    ref, path = write(tmp_path, rows, block_bytes=200)
    data = bytearray(path.read_bytes())
    data[30] ^= 1  # in the first block, which begins at offset 8
    path.write_bytes(data)
    table = Table(DISK, str(path), ref)

    for read in (lambda: get(table, min(rows)), lambda: list(table.chunks())):
        with pytest.raises(Corrupt, match="offset 8:") as refused:
            read()
        assert refused.value.detail == {"path": str(path), "offset": 8}
    assert get(table, max(rows)) == rows[max(rows)]


def test_another_table_under_this_name_is_refused(tmp_path: Path) -> None:
    ref, path = write(tmp_path, some_rows(random.Random(6), 5))
    _, other = write(tmp_path, some_rows(random.Random(7), 5))
    path.write_bytes(other.read_bytes())

    with pytest.raises(Corrupt, match="holds a different table file"):
        Table(DISK, str(path), ref)


def test_a_later_format_is_distinguished_from_corruption(tmp_path: Path) -> None:
    ref, path = write(tmp_path, some_rows(random.Random(6), 5))

    # Raise the version in the magic, and recompute the 4-byte checksum before the final 8 bytes of magic.
    data = path.read_bytes().replace(b"NEUTAB01", b"NEUTAB02")
    crc = crc32c(data[-FOOTER_BYTES:-12] + data[-8:])
    path.write_bytes(data[:-12] + crc.to_bytes(4, "little") + data[-8:])

    with pytest.raises(FormatTooNew):
        Table(DISK, str(path), ref)


def test_a_peek_is_cold_until_two_lookups_needed_the_block(tmp_path: Path) -> None:
    rows = some_rows(random.Random(8), 100)
    ref, path = write(tmp_path, rows, block_bytes=100_000)
    cache = BlockCache(1 << 20)
    table = Table(DISK, str(path), ref, cache)
    row, other = sorted(rows)[3], sorted(rows)[5]

    # Rows outside the file's range of keys are certainly absent.
    assert peek(table, "a") is None
    assert peek(table, "ü\0~") is None

    assert peek(table, row) is COLD
    assert get(table, other) == rows[other]
    assert peek(table, row) is COLD, "the first lookup decoded only its row"
    assert get(table, other) == rows[other]
    assert peek(table, row) == rows[row]
    assert (cache.misses, cache.hits) == (2, 1), "both gets read it, and the second one kept it"


def test_scattered_gets_displace_no_block(tmp_path: Path) -> None:
    rows = some_rows(random.Random(8), 500)
    ref, path = write(tmp_path, {row: (bytes(1000), 1, 1) for row in rows}, block_bytes=1000)
    table = Table(DISK, str(path), ref, BlockCache(100_000))
    wanted, *others = rows

    # The second get caches the wanted block. Every other block is read only once.
    for row in (wanted, wanted, *others):
        assert get(table, row) == (bytes(1000), 1, 1)

    assert peek(table, wanted) == (bytes(1000), 1, 1)


def test_a_table_is_read_after_its_name_is_gone(tmp_path: Path) -> None:
    rows = some_rows(random.Random(9), 100)
    ref, path = write(tmp_path, rows)
    table = Table(DISK, str(path), ref)
    path.unlink()
    assert [pair for run in table.chunks() for pair in pairs(run)] == in_order(rows)


def test_absent_rows_are_ruled_out_without_a_block(tmp_path: Path) -> None:
    """There are more blocks than one filter covers. Of 2,000 absent rows, hardly any needs its block."""
    rows: Rows = {f"t\0{number:06d}": (b"v" * 40, number, number) for number in range(4000)}
    ref, path = write(tmp_path, rows, block_bytes=400)
    cache = BlockCache(1 << 20)
    table = Table(DISK, str(path), ref, cache)
    assert len(list(table.chunks())) > 2 * FILTER_BLOCKS

    absent = [f"{row}-" for row in sorted(rows)[:-1:2]]
    assert all(peek(table, row) is COLD for row in absent[:3])
    assert all(get(table, row) is None for row in absent)
    assert cache.misses < len(absent) / 50
    assert sum(peek(table, row) is None for row in absent) > 0.98 * len(absent), "a peek rules them out too"
    assert all(get(table, row) == rows[row] for row in rows)


def test_a_filter_of_other_rows_is_found(tmp_path: Path) -> None:
    """Such a filter has a valid checksum, and would hide rows that exist."""
    rows = some_rows(random.Random(9), 40)
    ref, path = write(tmp_path, rows, block_bytes=100_000)
    data = path.read_bytes()
    fingerprints = fingerprints_of(sorted(rows))

    # A filter of zeros is noticed at a lookup.
    path.write_bytes(data.replace(encode_filter(fingerprints), encode_filter(bytes(len(fingerprints)))))
    with pytest.raises(Corrupt):
        get(Table(DISK, str(path), ref), max(rows))

    # If it agrees with the index about the block's first key, only a full verification can tell.
    other = encode_filter(fingerprints_of([min(rows)]).ljust(len(fingerprints), b"\0"))
    path.write_bytes(data.replace(encode_filter(fingerprints), other))
    table = Table(DISK, str(path), ref)
    assert get(table, max(rows)) is None
    with pytest.raises(Corrupt, match=f"{path.name}, offset .*: the filter is not that of the rows"):
        table.verify()


def test_a_foreign_table_finds_every_row_and_does_not_outlive_its_name(tmp_path: Path) -> None:
    rows = some_rows(random.Random(1), 400)
    ref, path = write(tmp_path, rows, block_bytes=64)  # Small blocks need several filters.
    table = ForeignTable(FileByPath(str(path)), str(path), ref)

    assert {row: get(table, row) for row in rows} == rows
    assert get(table, "t\x000000x") is None

    path.unlink()
    with pytest.raises(FileNotFoundError):
        get(table, min(rows))


def test_a_foreign_table_does_not_take_another_block_for_an_absent_row(tmp_path: Path) -> None:
    """After a repair, the offsets of the index may lead to another valid block."""
    ref, path = write(tmp_path, {"t\0a": (b"\x01", 1, 1)})
    _, other_path = write(tmp_path, {"t\0b": (b"\x01", 1, 1)})
    table = ForeignTable(FileByPath(str(path)), str(path), ref)

    other_path.replace(path)
    with pytest.raises(Corrupt, match="does not match the index"):
        get(table, "t\0a")


def test_a_foreign_table_takes_about_its_lookup_bytes(tmp_path: Path) -> None:
    rows: Rows = {f"t\0{number:020}": (b"\x01", 1, 1) for number in range(5000)}
    ref, path = write(tmp_path, rows, block_bytes=1024)

    tracemalloc.start()
    try:
        table = ForeignTable(FileByPath(str(path)), str(path), ref)
        for row in list(rows)[::50] * 2:  # A table of a node would cache the blocks at their second read.
            get(table, row)
        used_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()

    assert table.lookup_bytes / 2 < used_bytes < table.lookup_bytes * 1.25


def test_a_corrupt_filter_rules_nothing_out(tmp_path: Path) -> None:
    rows = some_rows(random.Random(9), 40)
    ref, path = write(tmp_path, rows, block_bytes=100_000)
    data = bytearray(path.read_bytes())
    data[data.index(fingerprints_of(sorted(rows)))] ^= 1
    path.write_bytes(data)

    with pytest.raises(Corrupt, match="the filter fails its checksum"):
        get(Table(DISK, str(path), ref), min(rows))


def test_the_cache_stays_within_its_bytes_and_keeps_what_is_used(tmp_path: Path) -> None:
    rows = some_rows(random.Random(10), 400)
    ref, path = write(tmp_path, rows)
    cache = BlockCache(20_000)
    table = Table(DISK, str(path), ref, cache)
    first = min(rows)

    for row in sorted(rows):
        assert get(table, row) == rows[row]
        assert get(table, first) == rows[first]
        assert cache.size_bytes <= cache.bytes_max

    assert peek(table, first) == rows[first]
    assert peek(table, sorted(rows)[len(rows) // 2]) is COLD


def test_fingerprints_make_space_for_newer_ones(tmp_path: Path) -> None:
    """The cache has space for the fingerprints of about two filters, and the table has five."""
    rows: Rows = {f"t\0{number:06d}": (b"v" * 40, number, number) for number in range(2000)}
    ref, path = write(tmp_path, rows, block_bytes=400)
    cache = BlockCache(16_000)
    table = Table(DISK, str(path), ref, cache)
    first, last = min(rows), max(rows)

    # An absent row is ruled out by the first filter, which is then cached.
    assert get(table, f"{first}-") is None
    assert peek(table, f"{first}-") is None, "its block is ruled out"

    # Reading all rows evicts it.
    for row in sorted(rows):
        assert get(table, row) == rows[row]
        assert cache.size_bytes <= cache.bytes_max
    assert peek(table, f"{first}-") is COLD, "the first filter was evicted"
    assert peek(table, f"{last[:-1]}-") is None
    assert get(table, f"{first}-") is None


def test_an_intact_file_with_the_same_rows_is_kept(tmp_path: Path) -> None:
    """Bug: a merge renamed its output over an equal input that a snapshot was linking. The node stopped."""
    rows = some_rows(random.Random(1), 100)
    ref, path = write(tmp_path, rows)
    inode = path.stat().st_ino

    assert write(tmp_path, rows) == (ref, path)
    assert [entry.stat().st_ino for entry in tmp_path.iterdir()] == [inode]


@pytest.mark.parametrize("fault", ["block", "truncated", "other rows"])
def test_a_corrupt_file_of_the_same_name_is_replaced(tmp_path: Path, fault: str) -> None:
    rows = some_rows(random.Random(1), 100)
    _, path = write(tmp_path, rows)
    _, other = write(tmp_path, some_rows(random.Random(2), 100))
    good = path.read_bytes()
    flipped = good[:100] + bytes([good[100] ^ 1]) + good[101:]
    path.write_bytes({"block": flipped, "truncated": good[:-1], "other rows": other.read_bytes()}[fault])

    write(tmp_path, rows)

    assert path.read_bytes() == good


def test_a_kept_file_is_durable_if_its_writer_died_before_the_directory_sync(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rows = some_rows(random.Random(1), 10)
    for seed in range(10):
        disk = SimDisk()
        # The first writer never syncs the directory. The second finds its file and keeps it.
        with monkeypatch.context() as patch:
            patch.setattr(disk, "sync_dir", lambda path: None)
            write_table(disk, "/", in_order(rows), 256)
        ref = write_table(disk, "/", in_order(rows), 256)
        assert ref is not None
        Table(disk.crash(random.Random(seed)), f"/{names.table_name(ref.digest)}", ref).verify()


@pytest.mark.parametrize("reads_before", range(4))
def test_a_copy_from_another_lz4_replaces_the_file_during_a_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reads_before: int
) -> None:
    """Another lz4 compresses the same rows to other bytes, so the blocks move when the table is reopened."""
    rows = some_rows(random.Random(1), 400)
    ref, path = write(tmp_path, rows, block_bytes=1024)
    table = Table(DISK, str(path), ref)

    # A peer's copy has the same digest but another size, and replaces the file.
    (tmp_path / "peer").mkdir()
    monkeypatch.setattr(lz4.block, "compress", partial(lz4.block.compress, mode="fast", acceleration=50))
    same_ref, copy = write(tmp_path / "peer", rows, block_bytes=1024)
    assert same_ref == ref
    assert copy.stat().st_size != table.file_bytes
    copy.replace(path)

    # The table is reopened in the middle of a lookup or scan, after `reads_before` reads.
    reads = []
    pread = os.pread

    def read_and_reopen(fd: int, length: int, offset: int) -> bytes:
        reads.append(offset)
        if len(reads) == reads_before + 1:
            table.reopen()
        return pread(fd, length, offset)

    monkeypatch.setattr(os, "pread", read_and_reopen)

    assert get(table, max(rows)) == rows[max(rows)]
    assert [key for run in table.chunks(blocks_per_read=2) for key in run.keys] == sorted(rows)
    table.verify()
    assert table.file_bytes == path.stat().st_size
