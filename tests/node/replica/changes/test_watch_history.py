"""After a snapshot and a restart, a watch gets exactly the changes that happened, or the error Compacted.

A restarted node reads earlier changes from its log. But the log does not show which entries had no effect,
such as those with a failed condition. So each snapshot lists them in the file raft/skipped.
"""

import asyncio
import shutil
from contextlib import aclosing
from functools import partial

import pytest

import neumann
from neumann.config import WalConfig
from neumann.errors import Compacted, ConditionFailed, Paused
from neumann.format import command
from neumann.node.replica.changes import watch_history
from neumann.node.replica.files import log_retention

pytestmark = pytest.mark.integration


async def history(db, since):
    """Return (key, value, revision) for each change in the table "t" after `since`.

    This writes the row "end", to know when the watch has reached the present.
    """
    end = await db.put("t", "end", None)
    seen_changes = []
    async with asyncio.timeout(30), aclosing(db.watch("t", since=since)) as changes:
        while (change := await anext(changes)).revision != end:
            if change.key != "end":
                seen_changes.append((change.key, change.value, change.revision))
    return seen_changes


async def write_without_effect(db, monkeypatch):
    """Write one entry of each kind that is logged but has no effect. Returns the real changes in between."""
    # A write whose condition fails.
    real_changes = [("k", "first", await db.put("t", "k", "first"))]
    with pytest.raises(ConditionFailed):
        await db.put("t", "k", "failed condition", if_absent=True)

    # A write that is sent twice, with the same session and serial number.
    session = await db.write(command.encode_open())
    resent = command.encode((command.PUT, "t", "k", None, session, 1, command.pack_value("sent twice")))
    resent_revision = await db.write(resent)
    real_changes.append(("k", "sent twice", resent_revision))
    real_changes.append(("k", "between", await db.put("t", "k", "between")))
    assert await db.write(resent) == resent_revision

    # A write that got into a frame before a pause was applied. Removing the gate lets it into the log.
    await db.node.pause_writes(600)
    paused_at = await db.index()
    with monkeypatch.context() as patch, pytest.raises(Paused):
        patch.setattr(db.node.replica, "write_gate", lambda: None)
        await db.put("t", "k", "during a pause")
    assert await db.index() > paused_at
    await db.node.resume_writes(10)

    # Three competing writes in one frame, of which only the first has an effect.
    in_one_frame = [db.put("t", "race", number, if_absent=True) for number in range(3)]
    first, *_ = await asyncio.gather(*in_one_frame, return_exceptions=True)
    return [*real_changes, ("race", 0, first), ("race", None, await db.delete("t", "race"))]


async def test_entries_without_effect_stay_invisible_through_restarts(tmp_path, monkeypatch):
    real_changes = []
    since = None
    # The history is carried over to the next run, whether or not a watch has loaded it.
    for is_read in (False, False, True, False, True):
        async with neumann.open(str(tmp_path)) as db:
            since = since or await db.index()
            if is_read:
                _, _, second_revision = real_changes[1]
                assert await history(db, second_revision) == real_changes[2:]
                assert await history(db, since) == real_changes

            real_changes += await write_without_effect(db, monkeypatch)
            await db.snapshot()
            real_changes += await write_without_effect(db, monkeypatch)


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
    """An earlier release leaves raft/skipped missing or outdated."""
    # The variables, and the outdated copy, are left with the values of the second store.
    for name in ("other", "data"):
        async with neumann.open(str(tmp_path / name)) as db:
            since = await db.index()
            await db.snapshot()
            shutil.copy(tmp_path / name / "raft/skipped", tmp_path / "outdated")
            await write_without_effect(db, monkeypatch)
            snapshot_index = (await db.snapshot())["index"]
            after = await db.put("t", "after", 1)

    file = tmp_path / "data/raft/skipped"
    match fault:
        case "missing":
            file.unlink()
        case "corrupt":
            file.write_bytes(file.read_bytes()[:-2])
        case _:
            shutil.copy(tmp_path / ("outdated" if fault == "outdated" else "other/raft/skipped"), file)

    # Only the changes after the snapshot are known.
    async with neumann.open(str(tmp_path / "data")) as db:
        with pytest.raises(Compacted) as raised:
            await history(db, since)
        assert raised.value.detail == {"kept_after": snapshot_index}
        assert await history(db, snapshot_index) == [("after", 1, after)]


async def test_history_and_log_stay_bounded_when_every_run_is_short(tmp_path):
    revisions = []
    # Six runs write 60 values of 10 kB. At most 26 of them fit into the 256 KiB that are kept for watches.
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


async def test_runs_that_only_read_do_not_keep_the_log_forever(tmp_path, monkeypatch):
    """Bug: their entries did not count against any limit of the watch history, which keeps the log."""
    retain_entries = 4
    default = partial(WalConfig, retain_entries=retain_entries)
    monkeypatch.setattr(watch_history, "WalConfig", default)
    monkeypatch.setattr(log_retention, "WalConfig", default)
    async with neumann.open(tmp_path, retain_entries=retain_entries) as db:
        revision = await db.put("t", "k", 1)

    # Each run adds at least two entries: one at its start, and the snapshot's marker.
    for _ in range(retain_entries):
        async with neumann.open(tmp_path, retain_entries=retain_entries) as db:
            await db.snapshot()
            dropped_through = db.node.replica.wal.base.index

    assert dropped_through >= revision


@pytest.mark.release
async def test_the_log_is_kept_for_watches_beyond_retain_entries(tmp_path):
    async with neumann.open(str(tmp_path)) as db:
        since = await db.index()
        revision = await db.put("t", "k", 1)
        await db.snapshot()

        # Write 110,000 entries to another table, which is more than `retain_entries` keeps.
        filler = command.encode_put("u", "k", command.pack_value(0))
        for _ in range(22):
            await asyncio.gather(*(db.node.replica.proposer.submit_first(filler) for _ in range(5000)))
        for _ in range(2):
            await db.snapshot()

    async with neumann.open(str(tmp_path)) as db:
        assert await history(db, since) == [("k", 1, revision)]
