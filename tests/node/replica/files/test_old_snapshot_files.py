"""The scrub keeps the intact files of published snapshots too young for `find -mtime +7 -delete`."""

from __future__ import annotations

import errno
import os
import time
from dataclasses import replace

import pytest

from neumann.env.disk import RealDisk
from neumann.node.replica.files import scrub
from tests.node.replica.corrupting import scrubbed, tables
from tests.support.bits import flip
from tests.support.nodes import config_of, one_node, write_rows
from tests.support.polling import until

DAY_S = 86_400


def files(root):
    snapshots = root / "n1/raft/snapshots"
    return {snapshots, *snapshots.rglob("*")}


def age(root, days):
    for path in files(root):
        os.utime(path, (time.time() - days * DAY_S,) * 2, follow_symlinks=False)


def old(root):
    return {path for path in files(root) if time.time() - path.lstat().st_mtime > DAY_S}


async def take_snapshots(node):
    for first in (0, 20):
        await write_rows(node, range(first, first + 20), "x" * 50)
        await node.snapshot()


@pytest.fixture
async def node(tmp_path):
    async with one_node(config_of(tmp_path)) as node:
        await take_snapshots(node)
        yield node


@pytest.mark.integration
async def test_the_nodes_own_files_are_refreshed_after_six_days(node, tmp_path):
    notes = tmp_path / "n1/raft/snapshots/notes.txt"
    notes.write_text("a user's file")
    age(tmp_path, 5.9)
    await scrubbed(node)
    assert old(tmp_path) == files(tmp_path)
    age(tmp_path, 6.1)
    await scrubbed(node)
    assert old(tmp_path) == {notes}


async def test_a_start_refreshes_all_but_corrupt_files(tmp_path, monkeypatch, caplog):
    """With a new time, rsync would copy a corrupt file over its good backup."""
    async with one_node(config_of(tmp_path)) as node:
        await take_snapshots(node)
    table, manifest = tables(tmp_path, "n1")[0], tmp_path / "n1/raft/snapshots/0-0/manifest"
    flip(table, 100)
    flip(manifest, 30)
    age(tmp_path, 9)
    monkeypatch.setattr(scrub, "FIRST_REFRESH_S", 0.01)
    async with one_node(config_of(tmp_path)) as node:
        await until(lambda: any(one.name == scrub.log.name for one in caplog.records), "the scrub warns")
        assert old(tmp_path) == {manifest, *(path for path in files(tmp_path) if path.name == table.name)}
        assert node.scrub()["begun"] is None


@pytest.mark.integration
async def test_a_requested_pass_refreshes_files_although_the_scrub_is_off(tmp_path):
    config = config_of(tmp_path)
    async with one_node(replace(config, store=replace(config.store, scrub_bytes_per_s=0))) as node:
        await take_snapshots(node)
        age(tmp_path, 9)
        await scrubbed(node)
        assert not old(tmp_path)


@pytest.mark.integration
async def test_nothing_is_touched_during_a_pause(node, tmp_path):
    await node.pause_writes()
    age(tmp_path, 9)
    await scrubbed(node)
    assert old(tmp_path) == files(tmp_path)
    await node.resume_writes()
    await scrubbed(node)
    assert not old(tmp_path)


@pytest.mark.integration
async def test_a_failure_is_only_a_warning(node, tmp_path, monkeypatch, caplog):
    def denied(_, path):
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM), path)

    monkeypatch.setattr(RealDisk, "touch", denied)
    age(tmp_path, 9)
    report = await scrubbed(node)
    assert report["damaged"] == 0
    assert report["last_success"]
    assert [one.levelname for one in caplog.records if one.name == scrub.log.name] == ["WARNING"]
    await node.snapshot()
