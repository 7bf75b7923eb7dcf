"""After `restore --make-latest` has succeeded, a node that starts without data gets the chosen state.

Such a node restores `latest` automatically. The flag makes the restored timeline the one that `latest`
selects.

`Months` (tests/support/months.py) builds a repository on a simulated clock that starts at T0. Each day writes
and archives a row, and takes a verified backup. A part (`*.part`) holds the archived frames of a log segment
that is not sealed yet.
"""

import shlex

import pytest

from neumann import Repository
from neumann.backup.restore.automatic_restore import restore_latest
from neumann.config import Config, NodeConfig
from neumann.config.keys import BackupConfig
from neumann.errors import ArchiveGap, Corrupt, RefusedByState
from neumann.runtime import file_env
from neumann.storage.wal.segment_file import intact_frames
from tests.support.cli import run_admin
from tests.support.histories import Cluster, segment_files
from tests.support.months import Months


@pytest.fixture
def months(tmp_path):
    """A repository with one backup, and then two segments with the rows "late-a" to "late-e"."""
    history = Months(tmp_path)
    history.pass_days(1)
    for keys in ("ab", "cde"):
        for key in keys:
            history.cluster.put(f"late-{key}", 1)
        history.cluster.seal()
    return history


def start_without_data(months, name):
    """Restore as a node does that starts in the empty directory `name`."""
    node = NodeConfig(id="n1", data_dir=str(months.root / name))
    restore_latest(file_env(), Config(node=node, backup=BackupConfig(protect=str(months.path))))


def latest_keys(months):
    with Repository(months.path).open_at("latest") as past:
        return {row.key for row in past.scan("t")}


@pytest.mark.parametrize("since", ["a run on that directory", "another restore"])
def test_a_repetition_that_would_roll_nothing_back_is_refused(months, monkeypatch, since):
    def roll_back(index, name, *more):
        """Restore this index of the first timeline into the directory `name`, and return the exit code."""
        node = "--data-dir", months.root / name, "--node-id", "n1"
        words = ["restore", "--repo", months.path, "--until-index", str(index), *node, "--make-latest", *more]
        return run_admin([*words, "--timeline", timeline], {}, monkeypatch).code

    cluster = months.cluster
    index = cluster.manifest.point.index
    timeline = str(cluster.manifest.history.timeline)
    assert roll_back(index, "chosen") == roll_back(index, "chosen") == 0
    chosen = latest_keys(months)

    # Something else changes `latest`.
    if since == "another restore":
        assert roll_back(cluster.archived_end.last, "other") == 0
    else:
        max(months.path.glob("wal/*.history")).unlink()  # the run uploads it again
        cluster = Cluster.restored(cluster, str(months.root / "chosen"), cluster.rows_at(index))
        cluster.put("bad", 1)
        cluster.seal()
    assert latest_keys(months) != chosen

    # The same command would now find its directory already restored, so it needs --again.
    assert roll_back(index, "chosen") == RefusedByState.exit_code
    assert roll_back(index, "chosen", "--again") == 0
    assert latest_keys(months) == chosen


def test_a_restore_over_a_gap_prints_the_restore_of_what_is_left(months, tmp_path, monkeypatch):
    """Bug: only `restore_if_missing` printed that command."""
    *_, before, _ = segment_files(f"{months.path}/wal")
    before.unlink()
    restored = tmp_path / "restored"

    words = ["restore", "--repo", months.path, "--until", "latest", "--data-dir", restored, "--node-id", "n1"]
    refused = run_admin(words, {}, monkeypatch)
    assert refused.code == ArchiveGap.exit_code

    remedy = shlex.split(refused.err.rpartition("neumann-admin")[2])
    assert run_admin([*remedy, "--yes"], {}, monkeypatch).code == 0
    assert run_admin(["tables", "--data-dir", restored], {}, monkeypatch).out


@pytest.mark.parametrize("fault", ["part", "header of a part", "segment", "gap"])
def test_the_remedy_of_a_start_also_helps_the_next_one(months, monkeypatch, fault):
    *_, before, last = segment_files(f"{months.path}/wal")
    if fault == "gap":
        before.unlink()
    else:
        data = bytearray(last.read_bytes())
        if fault != "segment":  # Turn it into a part, without the seal.
            del data[intact_frames(bytes(data[:-1]), "").bytes :]
            last = last.rename(f"{last}.part")
        corrupt_offset = 20 if fault == "header of a part" else data.index(b"late-d")
        data[corrupt_offset] ^= 1
        last.write_bytes(data)

    with pytest.raises((ArchiveGap, Corrupt)) as refused:
        start_without_data(months, "first")
    remedy = shlex.split(refused.value.remedy.partition("neumann-admin")[2])
    assert run_admin(remedy, {}, monkeypatch).code == 0

    start_without_data(months, "second")
    assert len(latest_keys(months)) == len(months.cluster.rows_at(refused.value.detail["restorable_index"]))
