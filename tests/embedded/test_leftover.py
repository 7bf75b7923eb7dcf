"""`restore_if_missing` with a directory that is left from an earlier run."""

import os
import shutil
import signal

import pytest

import neumann
import neumann.sync
from neumann.backends.keys import create_key_file
from neumann.embedded.leftover import Leftover, compare, set_aside
from neumann.embedded.options import config_of
from neumann.errors import WrongHistory, WrongKey
from neumann.runtime import file_env
from tests.embedded.test_protect import keys
from tests.support.apps import cluster_settings, node_pid, until


def start(name, protect="repo", **settings):
    return neumann.sync.open(name, protect=protect, restore_if_missing=True, **settings)


def run(name, *rows, **settings):
    """Open the store, write these rows, and return all keys."""
    with start(name, **settings) as db:
        for key in rows:
            db.put("t", key, 1)
        return keys(db)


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
        until(lambda: db.status().protection.last_verification, "the first backup is verified")
        copy("A", "crashed")
    assert len(os.listdir("A/aside")) == 1
    assert run("B", "last") == ["a", "again", "b", "last"]
    assert decision("crashed") is Leftover.OUTDATED


def test_a_directory_with_a_write_that_the_repository_lacks_is_kept():
    forget_b()
    write_locally("A", "local")
    run("C", "c")
    assert run("A") == ["a", "local"]
    assert not os.path.exists("A/aside")


def test_a_directory_is_kept_if_a_copy_has_archived_other_writes_at_its_indexes():
    write_locally("blank", "other")
    assert decision("blank") is Leftover.KEPT


def test_a_directory_that_ran_after_the_other_timeline_was_created_is_kept():
    write_locally("A")
    assert decision("A") is Leftover.KEPT


def test_a_stray_writer_beside_an_idle_store_replaces_nothing():
    with start("B") as db:
        run("stray", "stray")
        pid = node_pid("B")
        os.kill(pid, signal.SIGKILL)
        until(lambda: node_pid("B") not in (0, pid), "the node process is restarted")
        assert keys(db) == ["a", "b"]
    assert decision("B") is Leftover.KEPT


def test_a_directory_is_kept_if_the_newer_timeline_has_no_writes():
    assert run("reader") == ["a", "b"]
    assert decision("B") is Leftover.KEPT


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
        until(lambda: os.path.exists("b/raft/vote"), "the learner has joined")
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
