"""Watch history after a snapshot and a restart: exactly the changes that happened, or Compacted."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import aclosing

import pytest

import neumann
from neumann.errors import Compacted, ConditionFailed, Paused
from neumann.format import command

pytestmark = pytest.mark.integration


async def history(db, since):
    """(key, value, revision) of the changes in table t from `since` until now."""
    end, found = await db.put("t", "end", None), []
    async with asyncio.timeout(30), aclosing(db.watch("t", since=since)) as changes:
        while (change := await anext(changes)).revision != end:
            if change.key != "end":
                found.append((change.key, change.value, change.revision))
    return found


async def write_without_effect(db, monkeypatch):
    """One entry of each kind that is in the log but changes nothing. Returns the real changes among them."""
    real = [("k", "first", await db.put("t", "k", "first"))]
    with pytest.raises(ConditionFailed):
        await db.put("t", "k", "failed condition", if_absent=True)

    session = await db.write(command.encode_open())
    resent = command.encode((command.PUT, "t", "k", None, session, 1, command.pack_value("sent twice")))
    real.append(("k", "sent twice", await db.write(resent)))
    real.append(("k", "between", await db.put("t", "k", "between")))
    assert await db.write(resent) == real[1][2]

    await db.node.pause_writes(600)
    paused_at = await db.index()
    with monkeypatch.context() as patch, pytest.raises(Paused):
        patch.setattr(
            db.node.replica, "write_gate", lambda: None
        )  # as if framed before the pause was applied
        await db.put("t", "k", "during a pause")
    assert await db.index() > paused_at
    await db.node.resume_writes(10)

    in_one_frame = [db.put("t", "race", number, if_absent=True) for number in range(3)]
    first, *_ = await asyncio.gather(*in_one_frame, return_exceptions=True)
    return [*real, ("race", 0, first), ("race", None, await db.delete("t", "race"))]


async def test_entries_without_effect_stay_invisible_through_restarts(tmp_path, monkeypatch):
    real, since = [], None
    for is_read in (False, False, True, False, True):  # history is carried on whether it was loaded or not
        async with neumann.open(str(tmp_path)) as db:
            since = since or await db.index()
            if is_read:
                assert await history(db, real[1][2]) == real[2:]
                assert await history(db, since) == real
            real += await write_without_effect(db, monkeypatch)
            await db.snapshot()
            real += await write_without_effect(db, monkeypatch)


async def test_a_watch_resumes_when_only_markers_follow(tmp_path):
    async with neumann.open(str(tmp_path)) as db:
        since = await db.put("t", "k", 1)
        await db.snapshot()
    async with neumann.open(str(tmp_path)) as db:
        page = await db.node.watching.read("t", "", since, 0)
        assert not page.changes
        assert page.through > since


@pytest.mark.parametrize("fault", ["missing", "corrupt", "outdated", "of another cluster"])
async def test_unknown_history_is_compacted(tmp_path, monkeypatch, fault):
    """An earlier release leaves the file missing or outdated."""
    for name in ("other", "data"):
        async with neumann.open(str(tmp_path / name)) as db:
            since = await db.index()
            await db.snapshot()
            shutil.copy(tmp_path / name / "raft/skipped", tmp_path / "outdated")
            await write_without_effect(db, monkeypatch)
            snapshot = (await db.snapshot())["index"]
            after = await db.put("t", "after", 1)
    file = tmp_path / "data/raft/skipped"
    match fault:
        case "missing":
            file.unlink()
        case "corrupt":
            file.write_bytes(file.read_bytes()[:-2])
        case _:
            shutil.copy(tmp_path / ("outdated" if fault == "outdated" else "other/raft/skipped"), file)
    async with neumann.open(str(tmp_path / "data")) as db:
        with pytest.raises(Compacted) as raised:
            await history(db, since)
        assert raised.value.detail == {"kept_after": snapshot}
        assert await history(db, snapshot) == [("after", 1, after)]


async def test_history_and_log_stay_bounded_when_every_run_is_short(tmp_path):
    revisions = []
    for _ in range(6):
        async with neumann.open(str(tmp_path), watch_bytes_max="256 KiB") as db:
            for _ in range(10):
                revisions.append(await db.put("t", "k", bytes(10_000)))
                with pytest.raises(ConditionFailed):
                    await db.put("t", "k", "failed condition", if_absent=True)
            await db.snapshot()
    async with neumann.open(str(tmp_path), watch_bytes_max="256 KiB") as db:
        assert db.node.replica.applier.changes.known_after > revisions[-30]
        assert [revision for *_, revision in await history(db, revisions[-18])] == revisions[-17:]
        with pytest.raises(Compacted):
            await history(db, revisions[-30])


async def test_the_log_is_kept_for_watches_beyond_retain_entries(tmp_path):
    async with neumann.open(str(tmp_path)) as db:
        since = await db.index()
        revision = await db.put("t", "k", 1)
        await db.snapshot()
        filler = command.encode_put("u", "k", command.pack_value(0))
        for _ in range(22):
            await asyncio.gather(*(db.node.replica.proposer.submit_first(filler) for _ in range(5000)))
        for _ in range(2):
            await db.snapshot()
    async with neumann.open(str(tmp_path)) as db:
        assert await history(db, since) == [("k", 1, revision)]
