"""A clone that still has its original's repository in its settings cannot harm the backups there.

A clone is the result of `restore --as-new-cluster`. The original is a `Months`, with three daily backups.
"""

import shutil

import pytest

import neumann.sync
from neumann import Repository
from neumann.errors import Unavailable, WrongHistory
from tests.support.bits import flip
from tests.support.cli import Server, contents_of, run_admin
from tests.support.months import Months
from tests.support.ports import free_ports

pytestmark = pytest.mark.integration

EXPIRE = "expire", "--confirm", "--keep-days", 1, "--keep-weekly-days", 1


@pytest.fixture
def original(tmp_path):
    months = Months(tmp_path)
    months.pass_days(3)
    return months


@pytest.fixture
def oldest(original):
    """The id of the original's oldest backup, which is pinned until 2090."""
    backup_id = original.repository().backups()[-1].id
    original.repository().write_record("pin", backup_id, {"until": "2090-01-01T00:00:00Z"})
    return backup_id


@pytest.fixture
def clone(original, tmp_path):
    """The data directory of the clone."""
    Repository(original.path).restore(tmp_path / "clone", until="latest", as_new_cluster=True)
    return tmp_path / "clone"


def configure(directory, data_dir, repo, key="protect"):
    """Write a server's configuration, and return the option that names it."""
    path = directory / "server.toml"
    node = f'id = "n1"\ndata_dir = "{data_dir}"\nadmin_listen = "127.0.0.1:{free_ports(1)[0]}"'
    path.write_text(f'[node]\n{node}\n[backup]\n{key} = "{repo}"\n')
    return "--config", path


def test_every_harmful_command_is_refused(admin, original, oldest, clone, tmp_path):
    """Bug: `expire --confirm` and `backup-delete` on a clone deleted production's backups."""
    config = configure(tmp_path, clone, original.path)
    timeline = original.cluster.manifest.history.timeline
    before = contents_of(original.path)

    for command in (
        EXPIRE,
        ("backup-delete", oldest, "--force"),
        ("backup-pin", oldest, "--remove"),
        ("backup-pin", oldest, "--until", "2020-01-01"),
        ("timeline-retire", timeline),
        ("timeline-retire", timeline, "--undo"),
        ("key-change", tmp_path / "new.key"),
    ):
        assert admin(*command, *config).code == WrongHistory.exit_code, command

    assert contents_of(original.path) == before


def test_harmless_commands_and_a_named_repository_are_accepted(admin, original, oldest, clone, tmp_path):
    config = configure(tmp_path, clone, original.path)

    for command in (
        ("expire",),
        ("backup-list",),
        ("backup-pin", "latest", "--until", "2080-01-01"),
        ("backup-pin", oldest, "--until", "2091-01-01"),
        ("backup-pin", oldest),
        ("backup-pin", oldest, "--remove", "--repo", original.path),
        (*EXPIRE, "--repo", original.path),
    ):
        assert admin(*command, *config).code == 0, command


@pytest.mark.parametrize("source", ["[backup] repo", "environment", "--data-dir", "empty --data-dir"])
def test_the_settings_may_come_from_anywhere(original, clone, tmp_path, monkeypatch, source):
    options, environ = (), {}
    if source == "[backup] repo":
        options = configure(tmp_path, clone, original.path, key="repo")
    elif source == "environment":
        environ = {
            "NEUMANN_NODE__ID": "n1",
            "NEUMANN_NODE__DATA_DIR": str(clone),
            "NEUMANN_NODE__ADMIN_LISTEN": f"127.0.0.1:{free_ports(1)[0]}",
            "NEUMANN_BACKUP__PROTECT": str(original.path),
        }
    elif source == "--data-dir":
        options = *configure(tmp_path, original.cluster.root, original.path), "--data-dir", clone
    else:
        options = *configure(tmp_path, clone, original.path), "--data-dir", tmp_path / "typo"

    assert run_admin((*EXPIRE, *options), environ, monkeypatch).code == WrongHistory.exit_code


def test_a_repository_without_a_log_is_recognized_by_its_backups(admin, original, clone, tmp_path):
    shutil.rmtree(original.path / "wal")

    assert admin(*EXPIRE, *configure(tmp_path, clone, original.path)).code == WrongHistory.exit_code


def test_the_node_is_asked_if_its_directory_is_elsewhere(admin, original, tmp_path):
    config = configure(tmp_path, tmp_path / "elsewhere", original.path)

    with Server(tmp_path / "other").running("--bootstrap") as other:
        assert admin(*EXPIRE, *config, "--admin", other.admin_url).code == WrongHistory.exit_code


def test_an_open_embedded_clone_is_refused(admin, original, oldest, clone):
    db = neumann.sync.open(clone, protect=str(original.path))
    try:
        ended = admin("backup-delete", oldest, "--force", "--data-dir", clone)
    finally:
        with pytest.raises(Unavailable):  # The clone could not upload its log.
            db.close()

    assert ended.code == WrongHistory.exit_code


def test_the_original_and_a_machine_without_a_store_are_accepted(admin, original, tmp_path):
    Repository(original.path).restore(tmp_path / "restored", until="latest")

    for data_dir in (tmp_path / "restored", tmp_path / "missing"):
        ended = admin(*EXPIRE, *configure(tmp_path, data_dir, original.path))

        assert ended.code == 0
        assert ended.err == ""


def test_a_store_of_an_unknown_cluster_gets_a_warning(admin, original, clone, tmp_path):
    flip(clone / "raft/identity")

    ended = admin(*EXPIRE, *configure(tmp_path, clone, original.path))

    assert ended.code == 0
    assert f"{clone}/raft/identity" in ended.err
