"""Commands with the --data-dir of a stopped store point out the repository that the directory records.

A stopped store cannot report its repository itself. `admin(*words)` runs `neumann-admin`, and `Months` builds
the repository of another cluster.
"""

import shutil

import pytest

import neumann.sync
from neumann.errors import BadInput
from tests.support.months import Months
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
    path.write_text(f'[node]\nid = "n1"\ndata_dir = "{directory}/server"\n[backup]\nprotect = "{repo}"\n')
    return path


@pytest.mark.parametrize("command", [*COMMANDS, "restore --until latest", "export t --until latest"])
def test_the_recorded_repository_is_suggested_but_not_opened(admin, site, command):
    ended = admin(*command.split(), "--data-dir", site / "data")

    assert ended.code == BadInput.exit_code
    assert f"--repo '{site}/own backups'" in ended.err


@pytest.mark.parametrize("command", COMMANDS)
def test_the_configured_repository_of_another_cluster_gets_a_warning(admin, site, tmp_path, command):
    """Bug: the command showed the backups of a server as if they were the store's."""
    other = Months(tmp_path)
    other.pass_days(1)

    ended = admin(command, "--data-dir", site / "data", "--config", write_config(tmp_path, other.path))

    assert ended.code == 0
    assert ended.err.count(f"--repo '{site}/own backups'") == 1


def test_a_store_that_records_no_repository_gets_the_warning_too(admin, site, tmp_path):
    store = Months(tmp_path)
    store.pass_days(1)
    config = write_config(tmp_path, site / "own backups")

    ended = admin("backup-list", "--data-dir", store.cluster.root, "--config", config)

    assert store.cluster.manifest.history.cluster_id.hex() in ended.err


def test_the_stores_repository_under_another_name_gets_no_warning(admin, site, tmp_path):
    moved = shutil.copytree(site / "own backups", tmp_path / "moved")

    ended = admin("backup-list", "--data-dir", site / "data", "--config", write_config(tmp_path, moved))

    assert ended.code == 0
    assert ended.err == ""


def test_a_restore_to_another_directory_gets_the_warning_too(admin, site, tmp_path):
    """Unlike a restore into the store's directory, it is not refused."""
    other = Months(tmp_path)
    other.pass_days(1)
    options = "--data-dir", site / "data", "--config", write_config(tmp_path, other.path)

    ended = admin("restore", "--until", "latest", "--to", tmp_path / "out", *options)

    assert ended.code == 0
    assert f"--repo '{site}/own backups'" in ended.err
