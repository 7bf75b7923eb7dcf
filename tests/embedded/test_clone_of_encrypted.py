"""A clone of an encrypted repository uploads no clear text, unless its operator deletes a note."""

import subprocess
from pathlib import Path

import pytest

import neumann.sync
from neumann import Repository
from neumann.backends.keys import create_key_file
from neumann.errors import WrongKey
from neumann.format.names import CREATED
from tests.support.cluster import BIN, Cluster, must, run
from tests.support.months import Months
from tests.support.repositories import created

pytestmark = pytest.mark.integration


@pytest.fixture
def encrypted(tmp_path, monkeypatch):
    """A repository with the key in "key", beside the empty one "new". Each test runs in `tmp_path`."""
    monkeypatch.chdir(tmp_path)
    months = Months(tmp_path)
    months.pass_days(1)
    create_key_file("key")
    created(tmp_path / "new")

    repository = Repository(created(tmp_path / "sealed"), encryption_key_file="key")
    Repository(months.path).copy_to(repository)
    return repository


def names_in_new():
    return {path.name for path in Path("new").iterdir()} - {CREATED}


def begin_to_archive(**settings):
    with neumann.sync.open("clone", protect="new", **settings):
        must([BIN / "neumann-admin", "archive-check", "--begin", "--data-dir", "clone"])


def test_open_needs_a_key_or_the_remedy(encrypted):
    """Bug: the clone uploaded the rows in clear text."""
    encrypted.restore("clone", until="latest", as_new_cluster=True)

    with pytest.raises(WrongKey) as refused:
        begin_to_archive()
    assert not names_in_new()

    remedy = refused.value.remedy
    subprocess.run(remedy[remedy.rindex("rm ") :], shell=True, check=True)
    begin_to_archive()
    assert "snapshots" in names_in_new()


def test_a_clone_opens_with_a_key_or_without_protect(encrypted):
    encrypted.restore("clone", until="latest", as_new_cluster=True)

    with neumann.sync.open("clone") as db:
        assert db.tables()
    begin_to_archive(encryption_key_file="key")

    assert names_in_new() == {"encrypted"}


def test_a_recovery_from_an_encrypted_second_site_needs_no_key(encrypted):
    encrypted.restore("recovered", until="latest")

    assert Path("recovered/raft/vote").exists()
    assert not Path("recovered/raft/was-encrypted").exists()


@pytest.mark.release("procedures")
def test_a_server_refuses_it_at_a_reload_and_at_its_start(encrypted, tmp_path):
    with Cluster(tmp_path, ["n1"]) as cluster:
        node = cluster["n1"]
        source = "--repo", tmp_path / "sealed", "--encryption-key-file", tmp_path / "key"
        node.must_admin("restore", *source, "--until", "latest", "--as-new-cluster", "--yes")
        cluster.start()

        node.write_config({}, {"backup": {"protect": str(tmp_path / "new")}})
        assert node.admin("reload").code == WrongKey.exit_code

        cluster.stop()
        assert run([BIN / "neumann"], node.environ, timeout_s=30).code == WrongKey.exit_code

    assert not names_in_new()
