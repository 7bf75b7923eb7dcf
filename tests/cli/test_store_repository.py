"""Commands with the --data-dir of a stopped store point out the repository that the directory records.

A stopped store cannot report its repository itself. `admin(*words)` runs `neumann-admin`, and `Months` builds
the repository of another cluster.
"""

import shutil

import pytest

import neumann.sync
from neumann.errors import BadInput, WrongHistory
from tests.support.months import Months
from tests.support.ports import free_ports
from tests.support.repositories import created

pytestmark = pytest.mark.integration

COMMANDS = "backup-list", "wal-list", "wal-search", "expire"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A directory with the stopped store `data`, and its repository `own backups`."""
    root = tmp_path_factory.mktemp("site")
    with neumann.sync.open(root / "data", protect=str(created(root / "own backups"))) as db:
        db.put("t", "k", 1)
        db.wait_protected()
    return root


def write_config(directory, repo):
    """Write the configuration file of a server whose repository is `repo`, and return its path."""
    path = directory / "server.toml"
    [port] = free_ports(1)  # A command asks that server for its status.
    path.write_text(
        f'[node]\nid = "n1"\ndata_dir = "{directory}/server"\nadmin_listen = "127.0.0.1:{port}"\n'
        f'[backup]\nprotect = "{repo}"\n'
    )
    return path


@pytest.mark.parametrize("command", [*COMMANDS, "restore --until latest", "export t --until latest"])
def test_the_recorded_repository_is_suggested_but_not_opened(admin, site, command):
    ended = admin(*command.split(), "--data-dir", site / "data")

    assert ended.code == BadInput.exit_code
    assert f"--repo '{site}/own backups'" in ended.err


@pytest.mark.parametrize("command", COMMANDS)
def test_the_configured_repository_of_another_cluster_is_refused(admin, site, tmp_path, command):
    """Bug: the command showed the backups of a server as if they were the store's."""
    other = Months(tmp_path)
    other.pass_days(1)

    ended = admin(command, "--data-dir", site / "data", "--config", write_config(tmp_path, other.path))

    assert ended.code == WrongHistory.exit_code
    assert ended.err.count(f"--repo '{site}/own backups'") == 1


def test_a_store_that_records_no_repository_is_refused_too(admin, site, tmp_path):
    store = Months(tmp_path)
    store.pass_days(1)
    config = write_config(tmp_path, site / "own backups")

    ended = admin("backup-list", "--data-dir", store.cluster.root, "--config", config)

    assert ended.code == WrongHistory.exit_code
    assert store.cluster.manifest.history.cluster_id.hex() in ended.err


def test_the_configured_node_sees_its_repository_whatever_it_holds(admin, site, tmp_path):
    other = Months(tmp_path)
    other.pass_days(1)
    server = shutil.copytree(other.cluster.root, tmp_path / "server", symlinks=True)

    ended = admin(
        "backup-list", "--data-dir", server, "--config", write_config(tmp_path, site / "own backups")
    )

    assert ended.code == 0


def test_the_stores_repository_under_another_name_is_accepted(admin, site, tmp_path):
    moved = shutil.copytree(site / "own backups", tmp_path / "moved")

    ended = admin("backup-list", "--data-dir", site / "data", "--config", write_config(tmp_path, moved))

    assert ended.code == 0
    assert ended.err == ""


def test_a_restore_to_another_directory_is_refused_too(admin, site, tmp_path):
    other = Months(tmp_path)
    other.pass_days(1)
    options = "--data-dir", site / "data", "--config", write_config(tmp_path, other.path)

    ended = admin("restore", "--until", "latest", "--to", tmp_path / "out", *options)

    assert ended.code == WrongHistory.exit_code
    assert f"--repo '{site}/own backups'" in ended.err
