"""The calls with which a store recovers without the command line, and the errors that lead to them.

test_incidents_page.py follows whole incidents.
"""

import logging
import shutil
import stat
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import neumann.sync
from neumann import Repository
from neumann.errors import BadInput, BeyondArchive, RefusedByState, Unavailable, WrongHistory
from tests.embedded.driving import keys
from tests.support.apps import cluster_settings
from tests.support.polling import wait_until
from tests.support.repositories import created

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def repo(tmp_path, monkeypatch):
    """The location of a repository that does not exist yet. Each test runs in `tmp_path`."""
    monkeypatch.chdir(tmp_path)
    return str(tmp_path / "repo")


@pytest.fixture
def stopped(repo):
    """The closed store "data", with the row "old", the restore point "before", and the row "new"."""
    with neumann.sync.open("data", protect=created(repo)) as db:
        db.put("t", "old", 1)
        db.restore_point("before")
        db.put("t", "new", 1)


def warnings_in(caplog, logger):
    records = (record for record in caplog.records if record.levelno >= logging.WARNING)
    return [record.getMessage() for record in records if record.name == logger]


def backup_names(repository):
    return {backup.name for backup in repository.list().backups} - {""}


def wait_for_refused_upload(db):
    wait_until(lambda: "repo-create" in db.status().remedy, "the node has noticed the lost repository")


# --- backup ----------------------------------------------------------------------------------------


def test_a_backup_defaults_to_the_repository_and_key_of_the_store(repo):
    Repository.key_create("key")
    with neumann.sync.open("data", protect=created(repo), encryption_key_file="key") as db:
        db.backup(name="application")
        with neumann.sync.open("data") as script:  # Only the node knows the settings.
            script.backup(name="script")

    assert backup_names(Repository(repo, encryption_key_file="key")) == {"application", "script"}


async def test_a_store_for_one_process_starts_a_repository(repo):
    async with neumann.open("data", repo=repo) as db:
        await db.backup(name="first", init=True)

    assert backup_names(Repository(repo)) == {"first"}


@pytest.mark.parametrize("shared", [False, True])
def test_a_store_without_a_repository_has_no_default(shared):
    with neumann.sync.open("data", shared=shared) as db, pytest.raises(BadInput):
        db.backup()


def test_a_client_does_not_use_the_path_of_another_machine(repo):
    settings = cluster_settings("a")["a"]
    with (
        neumann.sync.open("data", protect=created(repo), **settings),
        neumann.sync.connect(settings["listen"]) as client,
        pytest.raises(BadInput),
    ):
        client.backup(init=True)


def test_a_refused_init_creates_no_directory(repo):
    with neumann.sync.open("data") as db, pytest.raises(BadInput):
        db.backup(repo, init="no")
    with pytest.raises(Unavailable):
        db.backup(repo, init=True)

    assert not Path(repo).exists()


@pytest.mark.usefixtures("stopped")
def test_a_backup_elsewhere_reports_its_success_and_the_lost_repository(repo):
    """Bug: the error was "no response to op.archive_flush", and had no remedy."""
    shutil.rmtree(repo)
    created("usb")
    db = neumann.sync.open("data", protect=repo, timeout_s=5)  # The node would respond after 30 s.
    wait_for_refused_upload(db)

    with pytest.raises(Unavailable) as failed:
        db.backup("usb")
    db.backup(init=True)
    db.close()

    [backup] = Repository("usb").list().backups
    assert backup.id in failed.value.message
    assert repo in failed.value.message
    assert f"Repository({repo!r}).create()" in failed.value.remedy


@pytest.mark.usefixtures("stopped")
def test_a_backup_of_a_store_that_is_open_without_protect_names_that_setting():
    """Bug: the error advised setting archive_command in a configuration file."""
    created("usb")
    with neumann.sync.open("data") as db:
        with pytest.raises(RefusedByState) as refused:
            db.backup("usb")
        assert "protect" in refused.value.remedy
        assert "archive_command" not in str(refused.value)

        assert "archive_stop" in refused.value.remedy
        db.archive_stop("unprotected")
        assert not db.backup("usb").archived


# --- restore_point ---------------------------------------------------------------------------------


def test_a_restore_point_can_be_opened_at_once(repo):
    """Bug: the call returned before the upload, so the repository often lacked the point."""
    with neumann.sync.open("data", protect=created(repo)) as db:
        for number in range(5):
            db.put("t", "k", number)
            assert db.restore_point(f"point-{number}")["archived"]

            with Repository(repo).open_at(f"point-{number}") as past:
                assert past.get("t", "k").value == number


def test_a_restore_point_is_created_while_the_archive_fails():
    with neumann.sync.open("data", archive_command="false %p", shared=False, timeout_s=2) as db:
        revision = db.put("t", "k", 1)

        point = db.restore_point("before")

        assert point["index"] > revision
        assert not point["archived"]


def test_a_restore_point_of_a_store_without_protection_is_not_archived():
    with neumann.sync.open("data") as db:
        assert not db.restore_point("before")["archived"]


# --- a lost repository -----------------------------------------------------------------------------


@pytest.mark.usefixtures("stopped", "short_stops")
def test_wait_protected_and_close_name_the_remedy_for_a_lost_repository(repo):
    """Bug: they advised waiting and opening the store again, which cannot help."""
    Path(repo).rename("unmounted")
    db = neumann.sync.open("data", protect=repo)
    db.put("t", "pending", 1)
    wait_for_refused_upload(db)

    with pytest.raises(Unavailable) as waited:
        db.wait_protected(3)
    with pytest.raises(Unavailable) as closed:
        db.close()
    assert ".create()" in waited.value.remedy
    assert ".create()" in closed.value.remedy

    # The volume returns, and the same failure does not end a wait.
    with neumann.sync.open("data", protect=repo) as db:
        wait_for_refused_upload(db)
        Path("unmounted").rename(repo)
        db.wait_protected()


@pytest.mark.release
@pytest.mark.usefixtures("stopped")
def test_an_exit_without_close_names_the_remedy_too(repo):
    shutil.rmtree(repo)
    program = f"import neumann.sync\ndb = neumann.sync.open('data', protect={repo!r})\ndb.put('t', 'k', 1)"

    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)

    errors = [line for line in ended.stderr.splitlines() if "failed at exit" in line]
    assert errors
    assert all(".create()" in error for error in errors), errors


# --- archive_stop ----------------------------------------------------------------------------------


@pytest.mark.usefixtures("stopped")
def test_archive_stop_is_refused_while_protect_is_set(repo):
    """Bug: the refusal blamed archive_command, which was not set."""
    with neumann.sync.open("data", protect=repo) as db, pytest.raises(RefusedByState) as refused:
        db.archive_stop("unprotected")

    assert "protect" in refused.value.message
    assert "archive_command" not in str(refused.value)
    assert Path("data/.protected").exists()


@pytest.mark.usefixtures("stopped")
@pytest.mark.parametrize("shared", [False, True])
def test_writes_without_protect_are_refused_until_archive_stop(shared):
    """Bug: a script without `protect` wrote rows that no backup had, with only a warning."""
    with neumann.sync.open("data", shared=shared) as db:
        with pytest.raises(RefusedByState) as refused:
            db.put("t", "script", 1)
        remedy = refused.value.remedy
        assert remedy.index("pass protect") < remedy.index("call archive_stop")
        assert db.get("t", "script") is None

        db.archive_stop("unprotected")
        db.put("t", "script", 2)
        with pytest.raises(RefusedByState):
            db.archive_stop("again")

    with neumann.sync.open("data", shared=shared) as db:
        db.put("t", "script", 3)
        assert db.status().verdict == "SAFE"


def test_archive_stop_deletes_the_note_that_an_earlier_release_has_left():
    with neumann.sync.open("data") as db:
        note = Path("data/.protected")
        note.touch()
        db.archive_stop("unprotected")

    assert not note.exists()


# --- Repository ------------------------------------------------------------------------------------


@pytest.mark.usefixtures("stopped")
def test_only_a_rollback_into_a_new_directory_names_make_latest(repo, caplog):
    repository = Repository(repo)
    repository.restore("current", until="latest")
    repository.restore("clone", until="before", as_new_cluster=True)
    repository.restore("data", until="before")
    repository.restore("planned", until="before", dry_run=True, make_latest=True)
    assert not any("make_latest" in warning for warning in warnings_in(caplog, "neumann.restore"))

    result = repository.restore("rollback", until="before")
    assert "make_latest=True" in warnings_in(caplog, "neumann.restore")[-1]
    assert not any("make_latest" in note for note in result.notes)
    with repository.open_at("latest") as latest:
        assert keys(latest) == ["new", "old"]

    # The warning's advice works, until the application has run again.
    repository.restore("rollback", until="before", make_latest=True)
    with neumann.sync.open("next", protect=repo, restore_if_missing=True) as db:
        assert keys(db) == ["old"]
    with pytest.raises(RefusedByState, match="again=True"):
        repository.restore("rollback", until="before", make_latest=True)


@pytest.mark.usefixtures("stopped")
def test_make_latest_refuses_a_clone_and_a_string(repo):
    for arguments in ({"make_latest": True, "as_new_cluster": True}, {"make_latest": "no"}):
        with pytest.raises(BadInput):
            Repository(repo).restore("rollback", until="before", **arguments)

    assert not Path("rollback").exists()


@pytest.mark.usefixtures("stopped")
def test_only_a_time_after_the_end_suggests_latest(repo):
    """Bug: a restore to the present time was refused without the target that the caller meant."""
    now = datetime.now(UTC)
    with pytest.raises(BeyondArchive) as late:
        Repository(repo).restore("restored", until=now)
    with pytest.raises(BeyondArchive) as early:
        Repository(repo).restore("restored", until=now - timedelta(days=1))

    assert "`latest`" in late.value.remedy
    assert "`latest`" not in early.value.remedy


@pytest.mark.usefixtures("stopped")
def test_a_timeline_is_retired_and_reinstated(repo):
    repository = Repository(repo)
    [first] = [timeline.id for timeline in repository.list().timelines]
    second = repository.restore("rollback", until="before", make_latest=True).timeline

    def latest_keys():
        with repository.open_at("latest") as latest:
            return keys(latest)

    refusals = [((), BadInput), (([second],), BadInput), (("9",), WrongHistory)]
    for timelines, error in [*refusals, ((first, second), RefusedByState)]:
        with pytest.raises(error):
            repository.timeline_retire(*timelines)
    assert latest_keys() == ["old"]

    assert repository.timeline_retire("2") == (second,)
    assert latest_keys() == ["new", "old"]
    assert repository.timeline_retire(second, undo=True) == (second,)
    assert latest_keys() == ["old"]


def test_a_key_is_private_and_never_replaced():
    key = Path("key")
    Repository.key_create(key)
    content = key.read_text()

    with pytest.raises(RefusedByState):
        Repository.key_create(key)
    assert key.read_text() == content
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
