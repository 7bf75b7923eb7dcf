"""An empty environment variable that would clear a value of the configuration file is refused.

Bug: it turned off encryption, tokens or backups, with at most a warning.

`sole_node` is a server that is not started yet. Its configuration file ends with the section [backup].
"""

import subprocess

import pytest

from neumann import config
from neumann.errors import ConfigError
from tests.support.cli import NEUMANN, run_admin

KEY_VARIABLE = "NEUMANN_BACKUP__ENCRYPTION_KEY_FILE"


@pytest.mark.parametrize(
    ("section", "key"),
    [
        ("backup", "encryption_key_file"),
        ("backup", "protect"),
        ("security", "token_file"),
        ("security", "tokens_file"),
        ("wal", "archive_command"),
    ],
)
def test_config_check_names_the_variable(tmp_path, monkeypatch, section, key):
    path = tmp_path / "config.toml"
    path.write_text(f'[node]\nid = "n1"\n[{section}]\n{key} = "/may-be-secret"\n')
    variable = f"NEUMANN_{section}__{key}".upper()

    ended = run_admin(("config-check", path), {variable: ""}, monkeypatch)

    assert ended.code == ConfigError.exit_code
    assert variable in ended.err
    assert "may-be-secret" not in ended.err


@pytest.mark.parametrize("value", ["", " ", ",,"])
def test_a_list_without_entries_does_not_clear_the_peers(value):
    with pytest.raises(ConfigError, match="NEUMANN_NODE__PEERS"):
        config.load('[node]\nid = "n1"\npeers = ["n2=b:1"]', "file", {"NEUMANN_NODE__PEERS": value})


@pytest.mark.parametrize(
    ("line", "value", "flag", "expected"),
    [
        pytest.param("", "", None, "127.0.0.1:7878", id="not in the file"),
        pytest.param('advertise = ""', "", None, "127.0.0.1:7878", id="empty in the file too"),
        pytest.param('advertise = "a:1"', "b:1", None, "b:1", id="another value"),
        pytest.param('advertise = "a:1"', "", "c:1", "c:1", id="a flag overrides both"),
    ],
)
def test_a_variable_that_clears_nothing_is_accepted(line, value, flag, expected):
    environ = {"NEUMANN_NODE__ADVERTISE": value}

    loaded = config.load(f'[node]\nid = "n1"\n{line}', "file", environ, {"node.advertise": flag})

    assert loaded.node.advertise == expected


@pytest.mark.integration
def test_the_server_does_not_start(sole_node):
    sole_node.config.write_text(sole_node.config.read_text() + 'encryption_key_file = "/backup.key"\n')
    start = ["env", f"{KEY_VARIABLE}=", NEUMANN, "--config", sole_node.config, "--bootstrap"]

    ended = subprocess.run(start, capture_output=True, text=True, timeout=30)

    assert ended.returncode == ConfigError.exit_code
    assert KEY_VARIABLE in ended.stderr
    assert not sole_node.data.exists()


@pytest.mark.integration
def test_a_backup_writes_nothing_if_only_its_own_environment_clears_the_key(sole_node, tmp_path, monkeypatch):
    sole_node.start("--bootstrap")
    sole_node.config.write_text(sole_node.config.read_text() + 'encryption_key_file = "/backup.key"\n')
    environ = {"NEUMANN_CONFIG": str(sole_node.config), KEY_VARIABLE: ""}

    for node_options in ((), ("--admin", sole_node.admin_url)):
        ended = run_admin(
            ("backup", "--repo", tmp_path / "new", "--init", *node_options), environ, monkeypatch
        )

        assert ended.code == ConfigError.exit_code
        assert KEY_VARIABLE in ended.err
        assert not (tmp_path / "new").exists()
