"""Only a typo gets a suggestion. The names of other stores get none, wherever they are tried."""

import re
from dataclasses import fields

import pytest

import neumann
from neumann.config import from_dict
from neumann.errors import BadInput, ConfigError
from neumann.hints import hint
from neumann.node.admin.inputs import Flag, check_map

FOREIGN = [
    *("ttl", "lease", "retention_days", "password", "backup_interval", "sync_interval", "secure", "ssl"),
    *("user", "host", "port", "ip", "lock", "token", "key", "fsync", "readonly", "compression", "replicas"),
    *("max_connections", "snapshot_count", "keep_daily", "keep_max", "keep_age_max_s", "tls_crl_file"),
]
TYPOS = {
    "protcet": "protect",
    "Protect": "protect",
    "peer": "peers",
    "lisen": "listen",
    "advertize": "advertise",
    "admin-listen": "admin_listen",
    "nodeid": "node_id",
    "shraed": "shared",
    "writter": "writer",
    "timeout": "timeout_s",
    "row_cache_byte": "row_cache_bytes",
    "election_timeout": "election_timeout_ms",
    "hearbeat_ms": "heartbeat_ms",
    "archive_comand": "archive_command",
    "backupEvery": "backup_every",
    "keep_ful_days": "keep_full_days",
    "restore_if_mising": "restore_if_missing",
    "encryption_keyfile": "encryption_key_file",
    "cache_bytes": "cache_bytes_max",
    "tsl": "tls",
}
NODE = {"node": {"id": "n1"}}
PARAMETERS = [Flag("timeout_s"), Flag("expires_in"), Flag("stale")]


def remedy_of(function, *arguments, **options):
    with pytest.raises((ConfigError, BadInput)) as caught:
        function(*arguments, **options)
    return caught.value.remedy


@pytest.mark.parametrize("name", FOREIGN)
def test_a_name_of_another_store_gets_all_valid_names(tmp_path, name):
    assert "config.md" in remedy_of(neumann.open, tmp_path, **{name: 1})
    assert all(one.name in remedy_of(check_map, {name: 1}, PARAMETERS) for one in PARAMETERS)
    config = from_dict(NODE)
    for section in ("node", "raft", "wal", "snapshot", "store", "limits", "security", "backup"):
        assert f"[{section}]" in remedy_of(from_dict, NODE | {name: {}})
        listed = re.findall(r"\w+", remedy_of(from_dict, NODE | {section: {name: 1}}))
        assert {key.name for key in fields(getattr(config, section)) if key.metadata} <= {*listed}


@pytest.mark.parametrize(("typo", "meant"), TYPOS.items())
def test_a_typo_gets_the_name(tmp_path, typo, meant):
    assert remedy_of(neumann.open, tmp_path, **{typo: 1}) == f"did you mean {meant}?"


def test_a_typo_in_a_request_gets_the_name():
    assert remedy_of(check_map, {"stael": 1}, PARAMETERS) == "did you mean stale?"


def test_a_short_option_is_not_a_typo_of_a_long_one():
    assert "--to" not in hint("-o", ["--to", "--output"], see="--help")
