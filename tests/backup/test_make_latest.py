"""After `restore --make-latest` has succeeded, a start without a volume has the chosen state."""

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
    made = Months(tmp_path)
    made.pass_days(1)
    for keys in ("ab", "cde"):
        for key in keys:
            made.cluster.put(f"late-{key}", 1)
        made.cluster.seal()
    return made


def start(months, name):
    node = NodeConfig(id="n1", data_dir=str(months.root / name))
    restore_latest(file_env(), Config(node=node, backup=BackupConfig(protect=str(months.path))))


def latest_keys(months):
    with Repository(months.path).open_at("latest") as past:
        return {row.key for row in past.scan("t")}


@pytest.mark.parametrize("since", ["a run on that directory", "another restore"])
def test_a_repetition_that_would_roll_nothing_back_is_refused(months, monkeypatch, since):
    def roll_back(index, name, *more):
        node = "--data-dir", months.root / name, "--node-id", "n1"
        words = ["restore", "--repo", months.path, "--until-index", str(index), *node, "--make-latest", *more]
        return run_admin([*words, "--timeline", timeline], {}, monkeypatch).code

    cluster = months.cluster
    index, timeline = cluster.manifest.point.index, str(cluster.manifest.history.timeline)
    assert roll_back(index, "chosen") == roll_back(index, "chosen") == 0
    chosen = latest_keys(months)
    if since == "another restore":
        assert roll_back(cluster.archived_end.last, "other") == 0
    else:
        max(months.path.glob("wal/*.history")).unlink()  # the run uploads it again
        cluster = Cluster.restored(cluster, str(months.root / "chosen"), cluster.rows_at(index))
        cluster.put("bad", 1)
        cluster.seal()
    assert latest_keys(months) != chosen
    assert roll_back(index, "chosen") == RefusedByState.exit_code
    assert roll_back(index, "chosen", "--again") == 0
    assert latest_keys(months) == chosen


@pytest.mark.parametrize("fault", ["part", "header of a part", "segment", "gap"])
def test_the_remedy_of_a_start_also_helps_the_next_one(months, monkeypatch, fault):
    *_, before, last = segment_files(f"{months.path}/wal")
    if fault == "gap":
        before.unlink()
    else:
        data = bytearray(last.read_bytes())
        if fault != "segment":
            del data[intact_frames(bytes(data[:-1]), "").bytes :]
            last = last.rename(f"{last}.part")
        data[20 if "header" in fault else data.index(b"late-d")] ^= 1
        last.write_bytes(data)
    with pytest.raises((ArchiveGap, Corrupt)) as refused:
        start(months, "first")
    assert (
        run_admin(shlex.split(refused.value.remedy.partition("neumann-admin")[2]), {}, monkeypatch).code == 0
    )
    start(months, "second")
    assert len(latest_keys(months)) == len(months.cluster.rows_at(refused.value.detail["restorable_index"]))
