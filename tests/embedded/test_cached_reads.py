"""A shared store's cache of rows, with real node processes."""

from __future__ import annotations

import asyncio
import os
import signal

import pytest

import neumann
import neumann.sync
from neumann.client.row_cache import MISS
from neumann.errors import BadInput, ConfigError, Unavailable
from tests.embedded.driving import is_cached, suspended
from tests.support.apps import App, node_pid, until


def test_a_cached_row_needs_no_node_and_is_the_callers_own(tmp_path):
    with neumann.sync.open(tmp_path, shared=True, timeout_s=60) as db:
        db.put("t", "a", [1])
        until(lambda: is_cached(db, "a") and is_cached(db, "absent"), "the rows are cached")
        with suspended(tmp_path):
            db.get("t", "a").value.append(2)
            assert (db.get("t", "a").value, db.get("t", "absent")) == ([1], None)
        with pytest.raises(BadInput):
            db.get("t", 1)
    with pytest.raises(Unavailable):
        db.get("t", "a")


def test_the_write_of_another_process_is_seen_by_the_next_read(tmp_path):
    with neumann.sync.open(tmp_path, shared=True, timeout_s=60) as db, App(tmp_path, shared=True) as other:
        other.opened()
        for write, value in [("put('t', 'a', 1)", 1), ("increment('t', 'a')", 2), ("delete('t', 'a')", None)]:
            until(lambda: is_cached(db, "a"), "the row is cached")
            other(f"db.{write}")
            assert getattr(db.get("t", "a"), "value", None) == value
        other("db.close()")


def test_a_stale_read_does_not_keep_the_rows_of_a_dead_node(tmp_path):
    with neumann.sync.open(tmp_path, shared=True, timeout_s=60) as db:
        db.put("t", "a", 1)
        until(lambda: is_cached(db, "a"), "the row is cached")
        os.kill(node_pid(tmp_path), signal.SIGKILL)
        db.put("t", "a", 2)
        assert db.get("t", "a", stale=True).value == 2


def test_the_cache_can_be_turned_off(tmp_path):
    with pytest.raises(ConfigError):
        neumann.open(tmp_path, shared=True, row_cache_bytes=-1)
    with neumann.sync.open(tmp_path, shared=True, timeout_s=60, row_cache_bytes=0) as db:
        assert not any(is_cached(db, "a") for _ in range(20))


async def test_a_task_that_polls_a_cached_row_lets_others_run(tmp_path):
    async with neumann.open(tmp_path, shared=True, timeout_s=60) as db:
        while db.transport.peek("t", "flag", False) is MISS:
            await db.get("t", "flag")
        writer = asyncio.create_task(db.put("t", "flag", 1))
        while await db.get("t", "flag") is None:
            pass
        await writer


def test_a_daemon_keeps_the_descriptors_that_it_opens_after_closing_all(tmp_path):
    before = """
import gc, os
from tests.embedded.driving import is_cached
def daemonize():
    if child := os.fork():
        return os.waitpid(child, 0)[1]
    try:
        os.closerange(3, 100)
        own = [os.open(os.devnull, os.O_RDONLY) for _ in range(3, 100)]
        db.put("t", "a", db.get("t", "a").value + 1)
        gc.collect()
        os._exit(not all(os.path.samestat(os.fstat(one), os.stat(os.devnull)) for one in own))
    finally:
        os._exit(2)
"""
    with App(tmp_path, before=before, shared=True, timeout_s=60) as app:
        app.opened()("db.put('t', 'a', 1)")
        until(lambda: app("is_cached(db, 'a')"), "the row is cached")
        assert app("daemonize()") == 0
        assert app("db.get('t', 'a').value") == 2
        app("db.close()")


def test_ready_asks_the_node_and_not_the_cache(tmp_path):
    with neumann.sync.open(tmp_path, shared=True, timeout_s=60) as db:
        for _ in range(20):
            db.ready()
        with suspended(tmp_path), pytest.raises(Unavailable):
            db.ready(0.1)
