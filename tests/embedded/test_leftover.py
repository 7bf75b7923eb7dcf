"""`restore_if_missing` with a directory that is left from an earlier run."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys

import pytest

import neumann
import neumann.sync
from neumann.backends.keys import create_key_file
from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.search import client_writes
from neumann.backup.data_directory.adopt import read_identity
from neumann.backup.standing import Leftover
from neumann.embedded.leftover import compare, set_aside
from neumann.embedded.options import config_of
from neumann.env.disk import RealDisk
from neumann.errors import RefusedByState, Unavailable, WrongHistory, WrongKey
from neumann.format.names import Paths
from neumann.runtime import file_env
from tests.embedded.driving import DAY_S, SHIFTED_CLOCK, keys
from tests.support.apps import cluster_settings, node_pid
from tests.support.polling import wait_until

pytestmark = pytest.mark.integration


def start(name, protect="repo", **settings):
    return neumann.sync.open(name, protect=protect, restore_if_missing=True, **settings)


def run(name, *rows, **settings):
    """Open the store, write these rows, and return all keys."""
    with start(name, **settings) as db:
        for key in rows:
            db.put("t", key, 1)
        return keys(db)


@contextlib.contextmanager
def in_conflict(name):
    """Open a store whose `close` may report that `latest` lacks its writes."""
    db = start(name)
    try:
        yield db
    finally:
        with contextlib.suppress(Unavailable):
            db.close()


def retire(timeline):
    command = [f"{os.path.dirname(sys.executable)}/neumann-admin", "timeline-retire", timeline]
    subprocess.run([*command, "--repo", os.path.abspath("repo")], check=True)


def timeline_of(name):
    return str(read_identity(RealDisk(), Paths(os.path.abspath(name))).timeline)


def write_locally(name, *rows):
    with neumann.sync.open(name) as db:
        for key in rows:
            db.put("t", key, 1)


def decision(name, node_id="embedded"):
    return compare(
        file_env(), config_of(os.path.abspath(name), node_id, {"protect": os.path.abspath("repo")})
    )


def copy(source, target):
    shutil.copytree(source, target, ignore=shutil.ignore_patterns(".run"), dirs_exist_ok=True)


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    root = tmp_path_factory.mktemp("leftover")
    write_locally(root / "blank")
    copy(root / "blank", root / "A")
    run(root / "A", "a", protect=root / "repo")
    copy(root / "repo", root / "repo-before-B")
    run(root / "B", "b", protect=root / "repo")
    return root


@pytest.fixture(autouse=True)
def ran_on_a_and_then_on_b(template, tmp_path, monkeypatch):
    copy(template, tmp_path)
    monkeypatch.chdir(tmp_path)


def forget_b():
    shutil.rmtree("repo")
    os.rename("repo-before-B", "repo")


def test_an_outdated_directory_is_set_aside_and_restored():
    assert (decision("A"), decision("B")) == (Leftover.OUTDATED, Leftover.KEPT)
    with start("A") as db:
        db.put("t", "again", 1)
        assert keys(db) == ["a", "again", "b"]
        wait_until(lambda: db.status().protection.last_verification, "the first backup is verified")
        copy("A", "crashed")
    assert len(os.listdir("A/aside")) == 1
    assert run("B", "last") == ["a", "again", "b", "last"]
    assert decision("crashed") is Leftover.OUTDATED


def test_a_directory_with_a_write_that_the_repository_lacks_is_kept(caplog):
    forget_b()
    write_locally("A", "local")
    run("C", "c")
    with in_conflict("A") as db:
        assert any(one.levelname == "ERROR" and timeline_of("C") in one.message for one in caplog.records)
        assert keys(db) == ["a", "local"]
    assert not os.path.exists("A/aside")


def test_a_directory_is_kept_if_the_repository_has_lost_its_write_but_not_the_log_around_it():
    run("C")
    for rows in (["late"], []):
        with contextlib.suppress(Unavailable), neumann.sync.open("B", protect="repo") as db:
            for key in rows:
                db.put("t", key, 1)
    os.unlink("B/raft/rivals")  # as if it had not seen C
    archive = Catalog(RealDisk(), os.path.abspath("repo/wal"))
    *earlier, _ = archive.segments(read_identity(RealDisk(), Paths(os.path.abspath("B"))).timeline)
    os.unlink(next(one.path for one in reversed(earlier) if any(client_writes(archive, one))))
    assert decision("B") is Leftover.KEPT


def test_a_directory_is_kept_if_a_copy_has_archived_other_writes_at_its_indexes():
    write_locally("blank", "other")
    assert decision("blank") is Leftover.KEPT


def test_a_copy_is_told_from_the_original_after_their_log_has_expired():
    write_locally("blank", "other")
    for name in os.listdir("repo/wal"):
        if name.startswith("00000001-") and ".wal" in name:
            os.unlink(f"repo/wal/{name}")
    assert (decision("A"), decision("blank")) == (Leftover.OUTDATED, Leftover.KEPT)


def test_a_script_that_only_reads_does_not_keep_an_outdated_directory():
    with neumann.sync.open("A", shared=True) as script:
        assert run("A") == ["a", "b"]
        with pytest.raises(WrongHistory):
            keys(script)


def test_a_stray_writer_beside_an_idle_store_replaces_nothing():
    with in_conflict("B") as db:
        run("stray", "stray")
        pid = node_pid("B")
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: node_pid("B") not in (0, pid), "the node process is restarted")
        assert keys(db) == ["a", "b"]
    assert decision("B") is Leftover.KEPT
    copy("repo", "undecided")
    retire(timeline_of("B"))
    assert decision("B") is Leftover.OUTDATED

    shutil.rmtree("repo")
    os.rename("undecided", "repo")
    retire(timeline_of("stray"))
    assert decision("B") is Leftover.KEPT
    assert run("successor") == ["a", "b"]
    assert decision("B") is Leftover.OUTDATED


def test_an_ancestor_and_a_sibling_are_replaced_after_a_run_without_writes():
    neumann.Repository("repo").restore("sibling", until="latest")
    assert decision("sibling") is Leftover.KEPT
    assert run("reader") == ["a", "b"]
    assert decision("B") is decision("sibling") is Leftover.OUTDATED
    write_locally("sibling", "local")
    assert decision("sibling") is Leftover.KEPT


def test_a_restored_directory_that_never_ran_is_replaced_if_its_parent_has_continued():
    neumann.Repository("repo").restore("child", until="latest")
    run("B", "later")
    assert run("child") == ["a", "b", "later"]


def test_a_restore_to_an_earlier_time_elsewhere_undoes_only_uploaded_writes():
    neumann.Repository("repo").restore("C", until_index=1)
    assert run("C", "c") == ["c"]
    assert run("B") == ["c"]
    write_locally("A", "local")
    assert decision("A") is Leftover.KEPT


@pytest.mark.parametrize("settings", [{"shared": True}, {"value_bytes_max": "4 MiB", "shared": True}])
def test_an_early_reader_does_not_prevent_the_restore(settings):
    with neumann.sync.open("new", **settings) as reader:
        assert keys(reader) == []
        assert run("new") == ["a", "b"]


def test_an_early_reader_with_the_same_protect_does_not_prevent_the_restore():
    write_locally("new")
    with neumann.sync.open("new", protect="repo"):
        assert run("new") == ["a", "b"]


def test_the_store_of_an_early_reader_is_not_served_during_an_outage():
    write_locally("new")
    open("unreadable", "w").close()
    with pytest.raises(Unavailable):
        start("new", protect="unreadable")


def test_the_store_of_an_early_reader_does_not_become_a_cluster():
    with neumann.sync.open("new", node_id="a"):
        pass
    with pytest.raises(RefusedByState):
        start("new", **cluster_settings("a", "b")["a"])


def test_a_directory_that_was_just_restored_to_an_earlier_time_is_kept():
    neumann.Repository("repo").restore("B", until_index=1)
    assert run("B") == []


def test_a_directory_that_never_held_a_row_counts_as_empty():
    assert decision("blank") is Leftover.EMPTY
    write_locally("foreign")
    assert run("foreign") == ["a", "b"]


def test_an_empty_directory_is_restored_after_a_failure_that_followed_setting_it_aside():
    with neumann.sync.open("foreign") as db:
        db.snapshot()
    set_aside(file_env(), os.path.abspath("foreign"))
    assert run("foreign") == ["a", "b"]


@pytest.mark.parametrize(
    ("name", "repository", "count"),
    [("new", "unmounted/repo", 1), ("blank", "unmounted/repo", 1), ("new", "repo", 0), ("B", "repo", 0)],
)
def test_only_an_empty_start_logs_that_it_found_no_backups(name, repository, count, tmp_path, caplog):
    run(name, protect=tmp_path / repository)
    warnings = [record.getMessage() for record in caplog.records if record.name == "neumann.empty_start"]
    assert len(warnings) == count
    assert all(str(tmp_path / repository) in warning for warning in warnings)


def test_rows_of_another_cluster_are_refused():
    write_locally("foreign", "row")
    with pytest.raises(WrongHistory):
        start("foreign")
    with neumann.sync.open("foreign") as db:
        assert keys(db) == ["row"]
        db.delete("t", "row")
    with pytest.raises(WrongHistory):
        decision("foreign")


def test_an_unreadable_repository_does_not_prevent_the_start():
    shutil.rmtree("repo")
    open("repo", "w").close()
    with start("A") as db:
        assert keys(db) == ["a"]
        os.unlink("repo")
        os.rename("repo-before-B", "repo")


def test_a_member_of_a_cluster_is_never_compared():
    settings = cluster_settings("a", "b")
    with (
        neumann.sync.open("b", **settings["b"], wait_s=0),
        neumann.sync.open("a", **settings["a"]) as db,
    ):
        db.put("t", "k", 1)
    assert decision("a", "a") is decision("b", "b") is Leftover.KEPT


def test_a_learner_that_is_only_in_the_log_is_another_member():
    settings = cluster_settings("a", "b")
    with (
        neumann.sync.open("b", **settings["b"], auto_promote=False, wait_s=0),
        neumann.sync.open("a", **settings["a"], auto_promote=False, wait_s=0) as db,
    ):
        wait_until(lambda: os.path.exists("b/raft/vote"), "the learner has joined")
        db.index()
    assert decision("a", "a") is Leftover.KEPT


def test_the_restore_and_the_comparison_use_the_key():
    create_key_file("key")
    settings = {"protect": "encrypted", "encryption_key_file": "key"}
    run("first", "1", **settings)
    with pytest.raises(WrongKey):
        start("second", protect="encrypted")
    assert run("second", "2", **settings) == ["1", "2"]
    assert run("first", **settings) == ["1", "2"]


def test_rows_that_expire_while_a_script_reads_do_not_make_a_directory_diverge(tmp_path):
    with start("B") as db:
        for key in ("once", "twice", "twice"):
            db.increment("t", key, expires_in=3600)
    run("C", "c")
    (tmp_path / "sitecustomize.py").write_text(SHIFTED_CLOCK)
    script = "import neumann.sync\nwith neumann.sync.open('B') as db: assert len(list(db.scan('t'))) == 2"
    tomorrow = os.environ | {"PYTHONPATH": str(tmp_path), "AHEAD_S": str(DAY_S)}
    subprocess.run([sys.executable, "-c", script], env=tomorrow, check=True)
    assert decision("B") is Leftover.OUTDATED


@pytest.mark.parametrize("writer", ["B", "sibling"])
def test_a_restored_directory_that_starts_late_hides_no_write_whose_log_has_expired(writer):
    neumann.Repository("repo").restore("late", until="latest")
    with start(writer) as db:
        db.put("t", "later", 1)
        db.wait_protected()
        db.backup(os.path.abspath("repo"))
    run(writer)
    archive = Catalog(RealDisk(), os.path.abspath("repo/wal"))
    segments = archive.segments(max(archive.timelines))
    written = max(one.first_index for one in segments if archive.scan(one, bodies=False).entries)
    for segment in segments:
        if segment.first_index <= written:
            os.unlink(segment.path)
    assert decision("late") is Leftover.OUTDATED
    with pytest.raises(Unavailable), neumann.sync.open("late", protect="repo") as db:
        db.put("t", "stale", 1)
    assert run("new") == ["a", "b", "later"]


def test_a_restore_to_an_earlier_time_stands_after_the_undone_log_has_expired():
    run("B", "mistake")
    neumann.Repository("repo").restore("C", until_index=1)
    run("C", "c")
    for name in os.listdir("repo/wal"):
        if name.startswith("00000002-") and ".wal" in name:
            os.unlink(f"repo/wal/{name}")
    assert decision("B") is Leftover.OUTDATED
    write_locally("B", "local")
    assert decision("B") is Leftover.KEPT
