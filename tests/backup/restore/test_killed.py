"""`wal-replay` is killed at random times, and leaves the complete old state or the complete new one.

The same command again finishes or undoes what had begun, and ends with exactly the rows of the target. A
restore in place keeps the old state in aside/. The bytes of the vote file identify that state.
"""

import random
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

import pytest

from neumann.backup.data_directory import swap
from neumann.env.disk import RealDisk
from neumann.env.files import read_file
from neumann.format.names import Paths
from neumann.storage.store.manifests import load_newest
from tests.support.histories import Cluster, Rows, rows_in

pytestmark = pytest.mark.integration

DISK = RealDisk()
_ADMIN_SCRIPT = "import sys; from neumann.cli.admin import main; sys.argv[0] = 'neumann-admin'; main()"


def replay_command(cluster: Cluster, data: Path, index: int) -> list[str]:
    words = ["wal-replay", "--wal-dir", cluster.archive, "--until-index", str(index), "--yes", "--quiet"]
    words += ["--jobs", "3"]
    return [sys.executable, "-c", _ADMIN_SCRIPT, *words, "--data-dir", str(data), "--node-id", "n1"]


def kill_after(words: list[str], seconds: float) -> bool:
    """Run a command, and kill it after this time. Returns whether it was still running then."""
    process = subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    try:
        _, stderr = process.communicate(timeout=seconds)
        assert process.returncode == 0, stderr
        return False
    except subprocess.TimeoutExpired:
        process.kill()
        process.communicate()
        return True


class State(NamedTuple):
    rows: Rows
    vote: bytes


def state_of(data: Path) -> State:
    """Finish or undo an interrupted swap, as a start does, and return the directory's state."""
    swap.finish_or_undo(DISK, str(data))
    paths = Paths(str(data))
    manifest = load_newest(DISK, paths.store)
    assert manifest is not None
    return State(rows_in(DISK, str(data)), read_file(DISK, paths.vote))


def kill_restores(count: int, tmp_path: Path) -> None:
    """Kill `count` restores to the middle of a random log, each in a copy of the data directory."""
    rng = random.Random(count)
    cluster = Cluster.fresh(DISK, str(tmp_path), 5)
    cluster.work(60)
    cluster.seal()
    index = cluster.frames[len(cluster.frames) // 2].last
    expected_rows = cluster.rows_at(index)

    # Time an undisturbed restore.
    began = time.monotonic()
    subprocess.run([*replay_command(cluster, tmp_path / "timed", index)], check=True, capture_output=True)
    duration_s = time.monotonic() - began

    old = state_of(Path(cluster.root))
    kills = 0
    for number in range(count):
        data = tmp_path / f"round-{number}"
        shutil.copytree(cluster.root, data)

        # The interpreter's start takes the first third of the time, and most kills come after it.
        delay_s = duration_s * rng.uniform(0.2, 1.1)
        kills += kill_after(replay_command(cluster, data, index), delay_s)

        state = state_of(data)
        if state == old:
            subprocess.run(replay_command(cluster, data, index), check=True, capture_output=True)
        else:
            assert state.rows == expected_rows
            assert vote_in_aside(data) == old.vote

        assert state_of(data).rows == expected_rows
        assert vote_in_aside(data) == old.vote
        shutil.rmtree(data)

    assert kills, "no kill came before the end"


def vote_in_aside(data: Path) -> bytes:
    """Return the vote file of the only state in aside/."""
    (kept,) = (data / "aside").iterdir()
    return (kept / "raft/vote").read_bytes()


@pytest.mark.release("procedures")
def test_a_few_kill_times(tmp_path: Path) -> None:
    kill_restores(6, tmp_path)


@pytest.mark.release
@pytest.mark.timeout(1200)
def test_fifty_kill_times(tmp_path: Path) -> None:
    kill_restores(50, tmp_path)
