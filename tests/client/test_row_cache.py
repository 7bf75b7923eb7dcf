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
def test_every_row_that_a_frame_changes_is_invalidated(entries):
    page = Page()
    cache = filled(page, "abc")
    page.node.note(command.decode_body(data_frame(*entries).body) or ())
    for address in apply(*entries)[1]:
        assert cache.find(*command.split_row_key(address), False) is MISS


def test_a_write_keeps_other_rows_and_those_that_it_only_checks():
    page = Page()
    cache = filled(page, "abc")
    check = command.CHECK, "t", "b", (command.ABSENT,), None
    page.node.note([command.batch([(command.DELETE, "t", "a", None, None), check])])
    assert [cache.find("t", key, False) for key in "abc"] == [MISS, ROW, ROW]


def test_a_response_that_a_write_has_overtaken_is_not_served():
    page = Page()
    cache = filled(page, "")
    keep = cache.expect("t", "a", False)
    page.node.note([command.put("t", "a", b"\x02")])
    assert keep(ROW) == ROW and cache.find("t", "a", False) is MISS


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
    assert cache.expect("t", "a", False)(ROW) == ROW and cache.find("t", "a", False) is MISS
