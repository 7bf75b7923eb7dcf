"""The row cache and its change page, without processes. tests/embedded/test_cached_reads.py has those."""

from __future__ import annotations

import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from neumann.client.row_cache import MISS, RowCache
from neumann.format import command
from neumann.format.change_page import PAGE_BYTES, ChangePage
from tests.storage.machine.frames import ENTRIES, apply, data_frame

ROW = (b"\x01", 5, 50)


class Page:
    def __init__(self):
        self.words = memoryview(bytearray(PAGE_BYTES)).cast("Q")
        self.node, self.is_open = ChangePage(self.words), True
        self.node.set_linearizable(True)

    def is_connected(self):
        return self.is_open


def filled(page, keys="a", bytes_max=1 << 20):
    cache = RowCache(lambda: page, bytes_max)
    for key in keys:
        cache.expect("t", key, False)(ROW)
    return cache


@given(st.lists(ENTRIES, min_size=1, max_size=5))
@pytest.mark.integration
def test_every_row_that_a_frame_changes_is_invalidated(entries):
    page = Page()
    cache = filled(page, "abc")
    page.node.note(command.decode_body(data_frame(*entries).body) or (), 6, 60)
    for address in apply(*entries)[1]:
        assert cache.find(*command.split_row_key(address), False) is MISS


def test_a_write_keeps_other_rows_and_those_that_it_only_checks():
    page = Page()
    cache = filled(page, "abc")
    check = command.CHECK, "t", "b", (command.ABSENT,), None
    page.node.note([command.batch([(command.DELETE, "t", "a", None, None), check])], 6, 60)
    assert [cache.find("t", key, False) for key in "abc"] == [MISS, ROW, ROW]


def test_a_response_that_a_write_has_overtaken_is_not_served():
    page = Page()
    cache = filled(page, "")
    keep = cache.expect("t", "a", False)
    page.node.note([command.put("t", "a", b"\x02")], 6, 60)
    assert keep(ROW) == ROW
    assert cache.find("t", "a", False) is MISS


def write(page, cache, own, before=(), after=()):
    """Apply a frame in which the cache's own command has the index 10."""
    keep = cache.expect_write()
    page.node.note([*before, own, *after], 10 - len(before), 60)
    index, _, *stamp = page.node.stamped(10, 0)
    keep(own, index, *stamp)


def test_a_write_replaces_cached_rows_and_adds_none():
    page = Page()
    cache = filled(page, "abc")
    operations = [
        (command.PUT, "t", "a", None, b"\x02"),
        (command.DELETE, "t", "b", None, None),
        (command.CHECK, "t", "c", (command.REVISION, 5), None),
        (command.PUT, "t", "d", None, b"\x02"),
    ]
    write(page, cache, command.batch(operations))
    assert [cache.find("t", key, False) for key in "abcd"] == [(b"\x02", 10, 60), None, ROW, MISS]


@pytest.mark.parametrize("other", "ab")
@pytest.mark.parametrize("position", ["before", "after"])
def test_an_own_row_stays_unless_a_later_entry_of_its_frame_writes_it(position, other):
    page = Page()
    cache = filled(page)
    write(page, cache, command.put("t", "a", b"\x02"), **{position: [command.put("t", other, b"\x03")]})
    assert cache.find("t", "a", False) == (MISS if (position, other) == ("after", "a") else (b"\x02", 10, 60))


def test_the_first_value_of_a_row_that_a_batch_writes_twice_is_never_served():
    page = Page()
    cache = filled(page, bytes_max=10_000)
    values = b"\x02", command.pack_value(bytes(10_000))  # The cache refuses the second one.
    write(page, cache, command.batch([(command.PUT, "t", "a", None, packed) for packed in values]))
    assert cache.find("t", "a", False) is MISS


def test_only_a_write_that_the_last_frame_applied_has_a_stamp():
    page = Page()
    page.node.note([command.put("t", "a", b"\x02")] * 2, 10, 60)
    assert [len(page.node.stamped(index, 0)) for index in (9, 10, 11, 12)] == [2, 4, 4, 2]
    assert page.node.stamped(10, 1) == (10, 1)


def test_a_frame_with_a_malformed_command_has_no_stamps():
    """The second entry's stamp would equal the raised state, and stay valid after the third entry."""
    page = Page()
    page.node.note([None, command.put("t", "a", b"\x02"), command.put("t", "a", b"\x03")], 9, 60)
    assert page.node.stamped(10, 0) == (10, 0)


def test_a_stamp_from_before_an_invalidation_is_not_valid():
    page = Page()
    cache = filled(page)
    page.node.note([own := command.put("t", "a", b"\x02")], 10, 60)
    page.node.invalidate()
    page.node.set_linearizable(True)
    cache.expect_write()(own, 10, *page.node.stamped(10, 0)[2:])
    assert cache.find("t", "a", True) is MISS


def test_a_stamp_of_a_dead_node_process_is_not_used_on_the_page_of_the_next():
    old, new = pages = [Page(), Page()]
    cache = RowCache(lambda: pages.pop(0), 1 << 20)
    cache.expect("t", "b", False)(ROW)
    keep = cache.expect_write()
    old.node.note([own := command.put("t", "a", b"\x02")], 10, 60)
    old.is_open = False
    assert cache.find("t", "b", False) is MISS
    new.node.note([command.put("t", "a", b"\x03")], 12, 70)
    cache.expect("t", "a", False)((b"\x03", 12, 70))
    keep(own, 10, *old.node.stamped(10, 0)[2:])
    assert cache.find("t", "a", False) == (b"\x03", 12, 70)


def test_a_member_of_a_cluster_serves_only_stale_reads():
    page = Page()
    cache = filled(page)
    page.node.set_linearizable(False)
    assert cache.find("t", "a", True) is MISS
    cache.expect("t", "a", True)(None)
    assert (cache.find("t", "a", True), cache.find("t", "a", False)) == (None, MISS)
    page.node.set_linearizable(True)
    assert cache.find("t", "a", False) is MISS


@pytest.mark.parametrize("is_linearizable", [True, False])
def test_a_stopped_replica_invalidates_all_rows(is_linearizable):
    page = Page()
    page.node.set_linearizable(is_linearizable)
    cache = filled(page, "")
    cache.expect("t", "a", True)(ROW)
    page.node.invalidate()
    assert cache.find("t", "a", True) is MISS
    page.node.set_linearizable(is_linearizable)
    assert cache.find("t", "a", True) is MISS


def test_rows_end_with_the_connection_of_their_page():
    pages = [Page()]
    cache = RowCache(lambda: pages[-1], 1 << 20)
    cache.expect("t", "a", False)(ROW)
    pages[0].is_open = False
    pages.append(Page())
    assert cache.find("t", "a", False) is MISS
    cache.expect("t", "b", False)(ROW)
    assert (cache.find("t", "a", False), cache.find("t", "b", False)) == (MISS, ROW)


@pytest.mark.parametrize("value_bytes", [1, 300, 20_000, 2 << 20])
def test_memory_stays_within_the_limit_and_a_hot_row_stays(value_bytes):
    cache = filled(Page(), bytes_max=(limit := 1 << 20))
    tracemalloc.start()
    try:
        most = 0
        for number in range(10**6, 10**6 + min(6000, 8 * limit // value_bytes)):
            cache.expect("t", f"ключ {number}", False)((bytes(value_bytes), number + 1, number * 10**12))
            assert cache.find("t", "a", False) == ROW
            most = max(most, tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    assert most <= limit


def test_a_limit_of_zero_requests_no_page():
    cache = RowCache(lambda: pytest.fail("requested"), 0)
    assert cache.expect("t", "a", False)(ROW) == ROW
    assert cache.find("t", "a", False) is MISS
