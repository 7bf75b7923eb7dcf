"""A single server with `protect` holds the writer record, as an embedded store does."""

import os
import shutil

import pytest

import neumann.sync
from neumann.backends.router import Backends
from neumann.backup.files import writer_record
from neumann.env.disk import RealDisk
from neumann.errors import InUse
from tests.support.cli import Server, run_admin
from tests.support.cluster import Member
from tests.support.polling import wait_until
from tests.support.repositories import created
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration


def protected_server(root, repository):
    server = Server(root)
    node_settings, _, _ = server.config.read_text().partition("[wal]")
    server.config.write_text(
        f'{node_settings}[backup]\nprotect = "{repository}"\nrestore_if_missing = true\n'
    )
    return server


def record_in(repository):
    return writer_record.read(Backends(RealDisk()).backend(os.fspath(repository))).record


@pytest.mark.costly("data loss")
@pytest.mark.parametrize("is_copy", [False, *in_release("procedures", [True])])
def test_a_second_server_waits_until_the_first_has_stopped(tmp_path, is_copy):
    """Bug: both servers acknowledged writes, and the survivor lacked those of the other."""
    repository = created(tmp_path / "repo")
    old, new = (protected_server(tmp_path / name, repository) for name in ("old", "new"))

    def is_answered():
        """Start the second server. A copy is made again if the log of the first one has overtaken it."""
        if not new.is_running():
            if is_copy:
                shutil.rmtree(new.data, ignore_errors=True)
                try:
                    shutil.copytree(old.data, new.data)
                except shutil.Error:  # The running server has renamed a file during the copy.
                    return False
            Member.start(new)
        return record_in(repository).answers

    try:
        with old.running("--bootstrap"), neumann.sync.connect(old.address) as db:
            db.put("t", "first", 1)
            db.wait_protected()
            wait_until(lambda: old.status()["verdict"] == "SAFE", "the first backup is done")

            wait_until(is_answered, "the first server has answered")
            assert not new.serves()
            db.put("t", "last", 1)

        if is_copy:  # It has become outdated while it waited, and a server does not replace its directory.
            wait_until(lambda: not new.is_running(), "the copy is refused")
            assert "outdated" in new.log.read_text()
        else:
            wait_until(new.serves, "the second server has restored")
            with neumann.sync.connect(new.address) as db:
                assert [row.key for row in db.scan("t")] == ["first", "last"]
    finally:
        if new.process is not None:
            new.kill()


@pytest.mark.release("procedures")
def test_a_store_releases_the_record_when_it_gains_a_member(tmp_path, monkeypatch):
    repository = created(tmp_path / "repo")
    first = protected_server(tmp_path / "first", repository)

    with first.running("--bootstrap"):
        with pytest.raises(InUse):
            neumann.sync.open(tmp_path / "app", protect=repository, restore_if_missing=True, wait_s=0)

        # The learner never runs, so the command may time out after it has changed the members.
        learner = f"n2={Server(tmp_path / 'learner').address}"
        words = "--timeout", 1, "member-add", learner, "--learner"
        run_admin(words, {"NEUMANN_ADMIN": first.admin_url}, monkeypatch)
        wait_until(lambda: record_in(repository).is_closed, "the record is released")
