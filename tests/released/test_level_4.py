"""Release 0.7.0 can use a store until that rises to feature level 4, and refuses it without harm afterwards.

The feature level says which formats a store may contain. 0.7.0 supports level 3, and `compact(upgrade=True)`
raises a store to 4. `run_in` runs a script on the real 0.7.0, which `check_out` takes from Git.
"""

import shutil

import pytest

import neumann.sync
from neumann.env.disk import RealDisk
from neumann.errors import RefusedByState
from neumann.storage.store.manifests import load_newest
from tests.support.cluster import Cluster
from tests.support.releases import check_out, run_in

pytestmark = pytest.mark.integration

# What runs on 0.7.0: the script executes one of the statements below, and prints the class of any error.
_SCRIPT = """
import neumann.sync
data, repo, target = {paths!r}
try:
    {statement}
except neumann.NeumannError as error:
    print(type(error).__name__)
"""
_WRITE = "with neumann.sync.open(data, protect=repo, timeout_s=60) as db: print(db.increment('t', 'runs'))"
_OPEN_OR_RESTORE = "with neumann.sync.open(target, protect=repo, restore_if_missing=True, timeout_s=60): pass"
_RESTORE = "neumann.Repository(repo).restore(target, until='latest')"


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    """Release 0.7.0."""
    return check_out(tmp_path_factory.mktemp("release"), "0.7.0")


def level_of(data):
    return load_newest(RealDisk(), f"{data}/store").feature_level


def rows_of(data):
    with neumann.sync.open(data, timeout_s=60) as db:
        return {row.key: row.value for row in db.scan("t")}


def file_hashes(*directories):
    """Return a hash of each file, except the vote and the sync mark.

    Every start changes those two, before it reads anything else.
    """
    files = (path for directory in directories for path in directory.rglob("*") if path.is_file())
    return {str(path): hash(path.read_bytes()) for path in files if path.name not in ("vote", "sync-mark")}


def test_a_protected_store_before_and_after_the_upgrade(tmp_path, old):
    data, repo = tmp_path / "data", tmp_path / "repo"

    def on_old(statement, target=""):
        paths = str(data), str(repo), str(tmp_path / target)
        return run_in(old, _SCRIPT.format(paths=paths, statement=statement)).strip()

    # Until the upgrade, both releases take turns with the store, also after today's code has restored it.
    assert on_old(_WRITE) == "1"
    for is_lost in (False, True):
        if is_lost:
            shutil.rmtree(data)
        with neumann.sync.open(data, protect=repo, restore_if_missing=True, timeout_s=60) as db:
            db.increment("t", "runs")
            with pytest.raises(RefusedByState):
                db.compact()
            db.backup(repo)
    assert on_old(_WRITE) == "4"
    assert on_old(_RESTORE, "by-old") == ""
    assert rows_of(tmp_path / "by-old") == {"runs": 4}

    # Raise the level. The old release refuses a restore as soon as the archived log has the new level.
    repository = neumann.Repository(repo)
    with neumann.sync.open(data, protect=repo, timeout_s=60) as db:
        before_upgrade = db.put("t", "kept", 1)
        db.delete("t", "kept")
        assert db.compact(upgrade=True).feature_level == 4
        db.put("t", "runs", "wrong")
        db.wait_protected()
        assert on_old(_RESTORE, "refused") == "FormatTooNew"
        repository.restore(tmp_path / "across", until="latest")
        db.revert(repository.diff(before_upgrade))
        db.backup(repo)
    assert level_of(tmp_path / "across") == 4
    assert rows_of(tmp_path / "across") == {"runs": "wrong"}

    # The old release refuses to write, open or restore, and changes no file.
    hashes_before = file_hashes(data / "store", data / "raft", repo)
    assert on_old(_WRITE) == "FormatTooNew"
    assert on_old(_RESTORE, "refused") == "FormatTooNew"
    assert on_old(_OPEN_OR_RESTORE, "data") == "FormatTooNew"
    assert on_old(_OPEN_OR_RESTORE, "empty") == "FormatTooNew"
    assert file_hashes(data / "store", data / "raft", repo) == hashes_before
    assert rows_of(data) == {"kept": 1, "runs": 4}

    # A restore has the level of its recovery target.
    for until, level in (("latest", 4), (before_upgrade, 3)):
        target = tmp_path / f"level-{level}"
        repository.restore(target, until=until)
        assert rows_of(target) == {"kept": 1, "runs": 4}
        assert level_of(target) == level


@pytest.mark.parametrize("level", [3, 4])
def test_a_restore_from_log_alone_follows_the_markers(tmp_path, old, level):
    """A store that 0.7.0 created stays at level 3, and one that today's code created has level 4."""
    data, repo = tmp_path / "data", tmp_path / "repo"
    if level == 3:
        run_in(old, _SCRIPT.format(paths=(str(data), str(repo), ""), statement=_WRITE))
    with neumann.sync.open(data, protect=repo, timeout_s=60) as db:
        db.put("t", "runs", 2)

    shutil.copytree(repo / "wal", tmp_path / "log/wal")
    neumann.Repository(tmp_path / "log").restore(tmp_path / "restored", until="latest")

    assert rows_of(tmp_path / "restored") == {"runs": 2}
    assert level_of(tmp_path / "restored") == level


def test_a_new_cluster_with_an_old_peer_starts_at_level_3_and_refuses_the_upgrade(tmp_path, old):
    with Cluster(tmp_path, ids=["n1", "n2"]) as cluster:
        cluster["n1"].start("--bootstrap")
        cluster["n2"].start("--bootstrap", launcher=old.launcher)
        cluster.wait_serving()

        with neumann.sync.connect(cluster["n1"].address, timeout_s=60) as db:
            with pytest.raises(RefusedByState) as refused:
                db.compact(upgrade=True)
            db.snapshot()
        assert list(refused.value.detail["members"]) == ["n2"]
    assert level_of(cluster["n1"].data) == 3


def test_an_old_node_refuses_compact(tmp_path, old):
    with Cluster(tmp_path, ids=["n1"]) as cluster:
        cluster.start("--bootstrap", launcher=old.launcher)
        with neumann.sync.connect(cluster.contact, timeout_s=60) as db, pytest.raises(RefusedByState):
            db.compact(upgrade=True)


@pytest.mark.parametrize(("responds", "level"), [(True, 4), (False, 3)])
def test_init_cluster_takes_silence_for_level_3(tmp_path, responds, level):
    """A peer that does not respond might run an old release, so the new cluster starts at level 3."""
    with Cluster(tmp_path, ids=["n1", "n2"]) as cluster:
        if responds:
            cluster["n2"].start()
            cluster["n2"].wait_live()
        cluster["n1"].must_admin("init-cluster", "--bootstrap", "--yes")
    assert level_of(cluster["n1"].data) == level
