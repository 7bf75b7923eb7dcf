"""An empty environment variable overrides the configuration file, with a warning.

Bug: it silently turned off encryption, tokens or backups.

`sole_node` is a server that is not started yet. Its configuration file ends with the section [backup].
"""

import subprocess

import pytest

from neumann.config import empty_variable_warnings
from tests.support.cli import NEUMANN, run_admin
from tests.support.polling import wait_until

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

    assert ended.code == 0
    assert variable in ended.err
    assert "may-be-secret" not in ended.err


@pytest.mark.parametrize(
    ("line", "value", "flag"),
    [
        pytest.param("", "", None, id="not in the file"),
        pytest.param('advertise = ""', "", None, id="empty in the file too"),
        pytest.param('advertise = "a:1"', "b:1", None, id="another value"),
        pytest.param('advertise = "a:1"', "", "c:1", id="a flag overrides both"),
    ],
)
def test_a_variable_that_clears_nothing_has_no_warning(line, value, flag):
    environ = {"NEUMANN_NODE__ADVERTISE": value}

    assert empty_variable_warnings(f"[node]\n{line}", "file", environ, {"node.advertise": flag}) == []


@pytest.mark.integration
def test_the_server_warns_at_a_check_a_start_and_a_reload(sole_node, admin):
    sole_node.config.write_text(sole_node.config.read_text() + 'encryption_key_file = "/backup.key"\n')
    launcher = ("env", f"{KEY_VARIABLE}=", NEUMANN)

    check = [*launcher, "--config", sole_node.config, "--check-config"]
    assert KEY_VARIABLE in subprocess.run(check, capture_output=True, text=True, check=True).stderr

    sole_node.start("--bootstrap", launcher=launcher)
    wait_until(lambda: sole_node.log.read_text().count(KEY_VARIABLE) == 1, "the warning of the start")

    assert admin("reload", "--admin", sole_node.admin_url).code == 0
    wait_until(lambda: sole_node.log.read_text().count(KEY_VARIABLE) == 2, "the warning of the reload")


@pytest.mark.integration
def test_a_backup_warns_if_only_its_own_environment_clears_the_key(sole_node, tmp_path, monkeypatch):
    """The node's log says nothing then. A command that uses no repository has no reason to warn."""
    sole_node.start("--bootstrap")
    sole_node.config.write_text(sole_node.config.read_text() + 'encryption_key_file = "/backup.key"\n')
    environ = {"NEUMANN_CONFIG": str(sole_node.config), KEY_VARIABLE: ""}

    put = run_admin(("put", "t", "k", "1"), environ, monkeypatch)
    backup = run_admin(("backup", "--repo", tmp_path / "new", "--init"), environ, monkeypatch)

    assert put.code == 0
    assert backup.code == 0
    assert KEY_VARIABLE not in put.err
    assert backup.err.count(KEY_VARIABLE) == 1
