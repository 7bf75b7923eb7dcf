"""The client's row cache never serves an outdated row. tests/embedded/test_cached_reads.py uses real
processes.

The node and its clients share a *change page* in memory. Before the node applies a frame of the log, `note`
raises the *stamp* of each row that it writes, which invalidates cached copies of that row.

`cache.expect(...)` is called before a get is sent, and returns a function that caches the response.
`cache.find(...)` returns a row as (packed value, revision, time), None for a row that is known to be absent,
or MISS.
"""

import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from neumann.client.row_cache import MISS, RowCache
from neumann.format import command
from neumann.format.change_page import PAGE_BYTES, ChangePage, slot_of
from tests.storage.machine.frames import ENTRIES, apply, data_frame

ROW = (b"\x01", 5, 50)
"""The version with which the tests fill the cache."""


class Page:
    """A change page in this process's memory. `node` is the node's side of it."""

    def __init__(self):
        self.words = memoryview(bytearray(PAGE_BYTES)).cast("Q")
        self.is_open = True
        self.node = ChangePage(self.words)
        self.node.set_linearizable(True)

    def is_connected(self):
        return self.is_open


def filled_cache(page, keys="a", bytes_max=1 << 20):
    """Return a cache that has ROW under each of these keys of the table "t"."""
    cache = RowCache(lambda: page, bytes_max)
    for key in keys:
        cache.expect("t", key, stale=False)(ROW)
    return cache


@given(st.lists(ENTRIES, min_size=1, max_size=5))
@pytest.mark.integration
def test_every_row_that_a_frame_changes_is_invalidated(entries):
    page = Page()
    cache = filled_cache(page, "abc")

    page.node.note(command.decode_body(data_frame(*entries).body) or (), first_index=6, time_ns=60)

    _, changed_rows = apply(*entries)
    for address in changed_rows:
        assert cache.find(*command.split_row_key(address), stale=False) is MISS


def test_a_write_keeps_other_rows_and_those_that_it_only_checks():
    page = Page()
    cache = filled_cache(page, "abc")
    check = command.CHECK, "t", "b", (command.ABSENT,), None

    page.node.note(
        [command.batch([(command.DELETE, "t", "a", None, None), check])], first_index=6, time_ns=60
    )

    assert [cache.find("t", key, stale=False) for key in "abc"] == [MISS, ROW, ROW]


def test_a_response_that_a_write_has_overtaken_is_not_served():
    page = Page()
    cache = filled_cache(page, "")
    keep = cache.expect("t", "a", stale=False)

    page.node.note([command.put("t", "a", b"\x02")], first_index=6, time_ns=60)
    assert keep(ROW) == ROW
    assert cache.find("t", "a", stale=False) is MISS


def apply_own_write(page, cache, own_command, before=(), after=()):
    """Apply a frame at time 60, in which the client's own command has index 10, and tell the cache."""
    keep = cache.expect_write()
    page.node.note([*before, own_command, *after], 10 - len(before), 60)
    index, _, *stamp = page.node.stamped(10, 0)
    keep(own_command, index, *stamp)


def test_a_write_replaces_cached_rows_and_adds_none():
    page = Page()
    cache = filled_cache(page, "abc")
    operations = [
        (command.PUT, "t", "a", None, b"\x02"),
        (command.DELETE, "t", "b", None, None),
        (command.CHECK, "t", "c", (command.REVISION, 5), None),
        (command.PUT, "t", "d", None, b"\x02"),
    ]

    apply_own_write(page, cache, command.batch(operations))

    assert [cache.find("t", key, stale=False) for key in "abcd"] == [(b"\x02", 10, 60), None, ROW, MISS]


@pytest.mark.parametrize("other_key", "ab")
@pytest.mark.parametrize("position", ["before", "after"])
def test_an_own_row_stays_unless_a_later_entry_of_its_frame_writes_it(position, other_key):
    page = Page()
    cache = filled_cache(page)

    apply_own_write(
        page, cache, command.put("t", "a", b"\x02"), **{position: [command.put("t", other_key, b"\x03")]}
    )

    is_overwritten = position == "after" and other_key == "a"
    assert cache.find("t", "a", stale=False) == (MISS if is_overwritten else (b"\x02", 10, 60))


def test_the_first_value_of_a_row_that_a_batch_writes_twice_is_never_served():
    page = Page()
    cache = filled_cache(page, bytes_max=10_000)
    values = b"\x02", command.pack_value(bytes(10_000))  # The cache refuses the second one.

    apply_own_write(page, cache, command.batch([(command.PUT, "t", "a", None, packed) for packed in values]))
    assert cache.find("t", "a", stale=False) is MISS


def test_only_a_write_that_the_last_frame_applied_has_a_stamp():
    page = Page()
    page.node.note([command.put("t", "a", b"\x02")] * 2, first_index=10, time_ns=60)

    # `stamped` returns (index, outcome), followed by the stamp and time if the write has them.
    assert [len(page.node.stamped(index, 0)) for index in (9, 10, 11, 12)] == [2, 4, 4, 2]
    assert page.node.stamped(10, 1) == (10, 1)  # An outcome other than 0 is a failed write.


def test_a_frame_with_a_malformed_command_has_no_stamps():
    """The second entry's stamp would equal the raised state, and stay valid after the third entry."""
    page = Page()
    page.node.note(
        [None, command.put("t", "a", b"\x02"), command.put("t", "a", b"\x03")], first_index=9, time_ns=60
    )
    assert page.node.stamped(10, 0) == (10, 0)


def test_a_stamp_from_before_an_invalidation_is_not_valid():
    page = Page()
    cache = filled_cache(page)
    own_put = command.put("t", "a", b"\x02")
    page.node.note([own_put], first_index=10, time_ns=60)

    page.node.invalidate()
    page.node.set_linearizable(True)
    keep = cache.expect_write()
    index, _, *stamp = page.node.stamped(10, 0)
    keep(own_put, index, *stamp)

    assert cache.find("t", "a", stale=True) is MISS


def test_a_stamp_of_a_dead_node_process_is_not_used_on_the_page_of_the_next():
    old, new = pages = [Page(), Page()]
    cache = RowCache(lambda: pages.pop(0), 1 << 20)
    cache.expect("t", "b", stale=False)(ROW)

    # The old node process applies the client's write, and dies.
    keep = cache.expect_write()
    own_put = command.put("t", "a", b"\x02")
    old.node.note([own_put], first_index=10, time_ns=60)
    old.is_open = False
    assert cache.find("t", "b", stale=False) is MISS

    # The client caches a newer version from the next process, and only then handles the old response.
    new.node.note([command.put("t", "a", b"\x03")], first_index=12, time_ns=70)
    cache.expect("t", "a", stale=False)((b"\x03", 12, 70))
    index, _, *stamp = old.node.stamped(10, 0)
    keep(own_put, index, *stamp)

    assert cache.find("t", "a", stale=False) == (b"\x03", 12, 70)


def test_a_member_of_a_cluster_serves_only_stale_reads():
    page = Page()
    cache = filled_cache(page)
    page.node.set_linearizable(False)
    assert cache.find("t", "a", stale=True) is MISS

    cache.expect("t", "a", stale=True)(None)
    assert cache.find("t", "a", stale=True) is None
    assert cache.find("t", "a", stale=False) is MISS

    page.node.set_linearizable(True)
    assert cache.find("t", "a", stale=False) is MISS


@pytest.mark.parametrize("is_linearizable", [True, False])
def test_a_stopped_replica_invalidates_all_rows(is_linearizable):
    page = Page()
    page.node.set_linearizable(is_linearizable)
    cache = filled_cache(page, "")
    cache.expect("t", "a", stale=True)(ROW)

    page.node.invalidate()
    assert cache.find("t", "a", stale=True) is MISS
    page.node.set_linearizable(is_linearizable)
    assert cache.find("t", "a", stale=True) is MISS


def test_rows_end_with_the_connection_of_their_page():
    pages = [Page()]
    cache = RowCache(lambda: pages[-1], 1 << 20)
    cache.expect("t", "a", stale=False)(ROW)

    pages[0].is_open = False
    pages.append(Page())
    assert cache.find("t", "a", stale=False) is MISS

    cache.expect("t", "b", stale=False)(ROW)
    assert cache.find("t", "a", stale=False) is MISS
    assert cache.find("t", "b", stale=False) == ROW


@pytest.mark.parametrize("value_bytes", [1, 300, 20_000, 2 << 20])
def test_memory_stays_within_the_limit_and_a_hot_row_stays(value_bytes):
    limit = 1 << 20
    cache = filled_cache(Page(), bytes_max=limit)
    row_count = min(6000, 8 * limit // value_bytes)

    tracemalloc.start()
    try:
        peak_bytes = 0
        for number in range(10**6, 10**6 + row_count):
            cache.expect("t", f"ключ {number}", stale=False)(
                (bytes(value_bytes), number + 1, number * 10**12)
            )
            assert cache.find("t", "a", stale=False) == ROW
            peak_bytes = max(peak_bytes, tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()

    assert peak_bytes <= limit


def test_a_limit_of_zero_requests_no_page():
    cache = RowCache(lambda: pytest.fail("requested"), 0)
    assert cache.expect("t", "a", stale=False)(ROW) == ROW
    assert cache.find("t", "a", stale=False) is MISS


# --- the entry up to which rows are flushed ------------------------------------------------------


def write(page, key):
    page.node.note([command.put("t", key, b"\x02")], first_index=6, time_ns=60)


def flushed_keys(page, entry, keys):
    """Return those of the keys that an application would read from the files of this entry."""
    return "".join(key for key in keys if page.words[slot_of(command.row_key("t", key))] <= entry)


def addresses(keys):
    return [command.row_key("t", key) for key in keys]


def test_only_rows_outside_the_memtables_are_flushed_until_they_are_written():
    page = Page()
    for key in "abc":
        write(page, key)

    entry = page.node.last_flushed_entry(10, addresses("c"))
    assert flushed_keys(page, entry, "abcd") == "abd"

    write(page, "a")
    assert flushed_keys(page, entry, "abcd") == "bd"


def test_the_first_write_after_empty_memtables_is_not_flushed():
    page = Page()
    entry = page.node.last_flushed_entry(10, [])

    write(page, "a")
    assert flushed_keys(page, entry, "ab") == "b"


def test_a_row_from_before_the_page_is_flushed_only_by_the_next_snapshot():
    page = Page()
    assert flushed_keys(page, page.node.last_flushed_entry(10, addresses("a")), "ab") == "b"
    assert flushed_keys(page, page.node.last_flushed_entry(20, []), "ab") == "ab"


def test_a_write_invalidates_a_cached_row_from_before_the_page():
    page = Page()
    page.node.last_flushed_entry(10, addresses("a"))
    cache = filled_cache(page)

    write(page, "a")
    assert cache.find("t", "a", stale=False) is MISS


def test_a_row_after_a_malformed_command_is_not_flushed():
    """The page has not noted that row, so the number from before that frame must not be repeated."""
    page = Page()
    page.node.last_flushed_entry(10, [])

    page.node.note([None, command.put("t", "a", b"\x02")], first_index=11, time_ns=60)
    assert flushed_keys(page, page.node.last_flushed_entry(10, addresses("a")), "ab") == "b"


def test_describing_the_files_keeps_the_cached_rows():
    page = Page()
    write(page, "a")
    cache = filled_cache(page, "ab")

    page.node.last_flushed_entry(10, addresses("a"))
    assert [cache.find("t", key, stale=False) for key in "ab"] == [ROW, ROW]
