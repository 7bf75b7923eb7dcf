"""A replay looks up the rows of many conditional writes in one batch. That must change no outcome.

A conditional write applies only if its row has a given revision, so the replay must read that row from the
backup.

`Cluster` (tests/support/histories.py) writes the log and the snapshots of a cluster without running a node,
and knows the rows at each index. Its `seal()` ends a log segment and archives it.
"""

import random
import tracemalloc
from pathlib import Path

import pytest

import neumann
from neumann.backup.archive.targets import parse_target
from neumann.backup.replay import replay
from neumann.backup.restore.execute import execute_plan
from neumann.format import command
from neumann.format.frame import Kind
from tests.backup.restore.restoring import DISK
from tests.sim.disk import SimDisk
from tests.support.histories import SEGMENT_BYTES, Cluster, make_env, rows_in
from tests.support.restores import RestoreOptions, plan_restore

MIB = 1024 * 1024


@pytest.mark.parametrize("value_bytes", [0, MIB], ids=["cut short", "complete"])
@pytest.mark.parametrize("seed", range(6))
def test_batches_change_no_row(monkeypatch, seed, value_bytes):
    """The log has failed conditions, resent and invalid commands, and pauses. The target splits a frame."""
    # Tiny limits make this short log use batches, flushes and merges.
    monkeypatch.setattr(replay, "LOOKUPS_BEFORE_BATCH", 1)
    monkeypatch.setattr(replay, "BATCH_VALUE_BYTES", value_bytes)
    monkeypatch.setattr(replay, "FLUSH_ROWS", 5 + 3 * seed)
    monkeypatch.setattr(replay, "FLUSHED_TABLES_MAX", 7)

    disk = SimDisk()
    env = make_env(disk)
    cluster = Cluster.fresh(disk, "/old", seed)
    cluster.work(200)
    index = cluster.data(12).last - 3  # within a frame of 12 entries
    cluster.seal()

    target = parse_target(until_index=index)
    options = RestoreOptions(
        target, "/new", "n1", "h:1", wal_dir=cluster.archive, segment_bytes=SEGMENT_BYTES
    )
    execute_plan(env, plan_restore(env, options))

    assert rows_in(disk, "/new") == cluster.rows_at(index)


def backed_up(root, values):
    """Back up a cluster that has these values at revision 1. Returns it, and its keys in random order."""
    cluster = Cluster.fresh(DISK, str(root), archive=f"{root}/repo/wal")
    cluster.rows = {("rows", f"{n:05}"): (command.pack_value(value), 1) for n, value in enumerate(values)}
    keys = random.Random(1).sample([key for _, key in cluster.rows], len(values))
    cluster.put("first", 1)
    cluster.snapshot(f"{root}/repo/snapshots")
    return cluster, keys


def delete_all_but_the_last(cluster, keys):
    """Archive a conditional delete of each key. The last one expects the wrong revision, and so fails."""
    deletes = [
        command.encode_delete("rows", key, (command.REVISION, 2 if key == keys[-1] else 1)) for key in keys
    ]
    cluster.rows = {}  # The cluster would copy them for each entry.
    for start in range(0, len(deletes), 50):
        cluster.write(Kind.DATA, deletes[start : start + 50])
    cluster.seal()


def bytes_read():
    """Return how many bytes this process has read so far (`rchar`)."""
    return int(Path("/proc/self/io").read_text().split()[1])


@pytest.mark.integration
def test_conditions_read_a_block_once_even_if_the_cache_is_too_small(tmp_path, monkeypatch):
    monkeypatch.setattr(replay, "_CACHE_BYTES", 128 * 1024)
    cluster, keys = backed_up(tmp_path, [random.Random(n).randbytes(8) for n in range(5000)])
    delete_all_but_the_last(cluster, keys)

    repo = neumann.Repository(tmp_path / "repo")
    repo.open_at(until_index=cluster.manifest.point.index).close()  # Loading the modules would count.
    before = bytes_read()
    with repo.open_at("latest") as past:
        read = bytes_read() - before
        repository_bytes = sum(path.stat().st_size for path in tmp_path.glob("repo/**/*"))
        assert read < 4 * repository_bytes
        assert [row.key for row in past.scan("rows")] == keys[-1:]


@pytest.mark.integration
def test_a_short_log_does_not_load_all_its_large_rows(tmp_path):
    cluster, keys = backed_up(tmp_path, [bytes(MIB // 4)] * 500)
    delete_all_but_the_last(cluster, keys)

    tracemalloc.start()
    try:
        past = neumann.Repository(tmp_path / "repo").open_at("latest")
        _, peak_bytes = tracemalloc.get_traced_memory()
        assert peak_bytes < 2 * replay.BATCH_VALUE_BYTES
    finally:
        tracemalloc.stop()
    with past:
        assert [row.key for row in past.scan("rows")] == keys[-1:]


def test_a_batch_that_meets_a_corrupt_block_uses_an_older_backup(tmp_path, caplog):
    cluster, _ = backed_up(tmp_path, range(2000))
    cluster.put("second", 2)
    [table] = cluster.snapshot(f"{tmp_path}/repo/snapshots").tables
    keys = sorted(key for name, key in cluster.rows if name == "rows")
    delete_all_but_the_last(cluster, keys)

    # Corrupt a block in the table file of the newer backup.
    [path] = tmp_path.glob(f"repo/**/{table.digest.hex()}.table")
    with path.open("r+b") as file:
        file.seek(path.stat().st_size // 3)
        file.write(b"corrupt")

    with neumann.Repository(tmp_path / "repo").open_at("latest", download=False) as past:
        assert str(path) in caplog.text
        assert [row.key for row in past.scan("rows")] == keys[-1:]
