"""A store that has lost the file raft/vote refuses to open, and prints a command that recovers every row.

Bug: such a store set its log aside, and served its last snapshot.
"""

import json
import re
import shlex
import shutil
import subprocess
import sys

import pytest

import neumann.sync
from neumann.env.disk import RealDisk
from neumann.errors import RefusedByState
from neumann.offline.tools.verify_directory import verify_directory
from tests.support.repositories import created

pytestmark = pytest.mark.integration

ROWS = 6
ROWS_IN_SNAPSHOT = 2  # The other rows are only in the log.


def admin(*words):
    command = [f"{sys.prefix}/bin/neumann-admin", *map(str, words)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def command_in(remedy):
    """Return the arguments of the `neumann-admin` command with which the remedy ends."""
    return shlex.split(remedy.partition("neumann-admin ")[2])


def create_store_without_vote(data, **options):
    with neumann.sync.open(data, **options) as db:
        for number in range(ROWS):
            db.put("t", str(number), number)
            if number + 1 == ROWS_IN_SNAPSHOT:
                db.snapshot()
    (data / "raft/vote").unlink()


def count_rows(data, **options):
    with neumann.sync.open(data, **options) as db:
        return sum(db.get("t", str(number)) is not None for number in range(ROWS))


@pytest.mark.parametrize("is_protected", [False, True])
def test_open_refuses_and_prints_a_command_that_keeps_every_row(tmp_path, is_protected):
    data, repo = tmp_path / "my data", tmp_path / "repo"
    created(repo)
    options = {"protect": str(repo), "restore_if_missing": True} if is_protected else {}
    create_store_without_vote(data, **options)

    with pytest.raises(RefusedByState) as refusal:
        count_rows(data, **options)

    ended = admin(*command_in(refusal.value.remedy))
    assert ended.returncode == 0, ended.stderr
    assert count_rows(data, **options) == ROWS
    if is_protected:
        shutil.rmtree(data)
        assert count_rows(data, **options) == ROWS


def test_the_command_is_printed_if_the_identity_and_the_store_are_lost_too(tmp_path):
    data = tmp_path / "data"
    create_store_without_vote(data)
    (data / "raft/identity").unlink()
    shutil.rmtree(data / "store")

    with pytest.raises(RefusedByState) as refusal:
        count_rows(data)

    assert admin(*command_in(refusal.value.remedy)).returncode == 0
    assert count_rows(data) == ROWS


def test_a_store_with_a_repository_is_also_given_a_python_call(tmp_path):
    """Bug: the refusal named only a command, which the base installation cannot run."""
    data, key = tmp_path / "my data", tmp_path / "key"
    neumann.Repository.key_create(key)
    options = {"protect": created(tmp_path / "repo"), "encryption_key_file": key, "node_id": "app"}
    create_store_without_vote(data, **options)
    (data / "raft/identity").unlink()

    with pytest.raises(RefusedByState) as refusal:
        count_rows(data, **options)

    [call] = re.findall(r"neumann\.Repository\(.*?\)\.restore\(.*?\)", refusal.value.remedy)
    eval(call, {"neumann": neumann})
    assert count_rows(data, **options) == ROWS


def test_init_cluster_drops_the_log_only_for_a_named_snapshot(tmp_path):
    data = tmp_path / "data"
    create_store_without_vote(data)
    init_cluster = "init-cluster", "--bootstrap", "--data-dir", data, "--format", "json"

    refused = admin(*init_cluster)
    assert refused.returncode == RefusedByState.exit_code
    assert not (data / "aside").exists()
    copy = shutil.copytree(data, tmp_path / "copy", symlinks=True)

    # With a snapshot named, the command drops the log.
    assert admin(*init_cluster, "--snapshot", (data / "raft/snapshots/latest").readlink()).returncode == 0
    assert count_rows(data) == ROWS_IN_SNAPSHOT

    # On a copy, the remedy of the refusal keeps all rows.
    remedy = json.loads(refused.stderr)["remedy"]
    assert admin(*command_in(remedy.replace(str(data), str(copy)))).returncode == 0
    assert count_rows(copy) == ROWS


@pytest.mark.parametrize("remaining", ["wal", "sync-mark"])
def test_the_log_or_its_mark_alone_shows_that_the_snapshot_is_not_all(tmp_path, remaining):
    data = tmp_path / "data"
    create_store_without_vote(data)
    (data / "raft" / ("sync-mark" if remaining == "wal" else "wal")).rename(tmp_path / "lost")

    assert verify_directory(RealDisk(), str(data)).corruption
    with pytest.raises(RefusedByState):
        count_rows(data)

    # Without either, nothing shows that there were later writes.
    (data / "raft" / remaining).rename(tmp_path / "lost too")
    assert not verify_directory(RealDisk(), str(data)).corruption
    assert count_rows(data) == ROWS_IN_SNAPSHOT
