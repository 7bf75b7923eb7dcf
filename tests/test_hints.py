"""The remedy for an unknown setting or parameter says "did you mean" only if the name is a typo.

A name that comes from another store gets no suggestion, but the valid names or the page that lists them.
"""

import re
from dataclasses import fields

import pytest

import neumann
from neumann.config import from_dict
from neumann.errors import BadInput, ConfigError
from neumann.hints import hint
from neumann.node.admin.inputs import Flag, check_map

NAMES_OF_OTHER_STORES = [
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
MINIMAL_CONFIG = {"node": {"id": "n1"}}
REQUEST_PARAMETERS = [Flag("timeout_s"), Flag("expires_in"), Flag("stale")]


def remedy_of(function, *arguments, **options):
    """Call a function that must reject its input, and return the remedy of the error."""
    with pytest.raises((ConfigError, BadInput)) as caught:
        function(*arguments, **options)
    return caught.value.remedy


@pytest.mark.parametrize("name", NAMES_OF_OTHER_STORES)
def test_a_name_of_another_store_gets_all_valid_names(tmp_path, name):
    # As a setting of `open`, it gets the page of the reference.
    assert "config.md" in remedy_of(neumann.open, tmp_path, **{name: 1})

    # As a parameter of a request, it gets the valid parameters.
    remedy = remedy_of(check_map, {name: 1}, REQUEST_PARAMETERS)
    assert all(parameter.name in remedy for parameter in REQUEST_PARAMETERS)

    # As a section of the configuration, it gets all sections. As a key, it gets all keys of its section.
    config = from_dict(MINIMAL_CONFIG)
    for section in ("node", "raft", "wal", "snapshot", "store", "limits", "security", "backup"):
        assert f"[{section}]" in remedy_of(from_dict, MINIMAL_CONFIG | {name: {}})

        valid_keys = {key.name for key in fields(getattr(config, section)) if key.metadata}
        words_of_remedy = set(re.findall(r"\w+", remedy_of(from_dict, MINIMAL_CONFIG | {section: {name: 1}})))
        assert valid_keys <= words_of_remedy


@pytest.mark.parametrize(("typo", "meant"), TYPOS.items())
def test_a_typo_gets_the_name(tmp_path, typo, meant):
    assert remedy_of(neumann.open, tmp_path, **{typo: 1}) == f"did you mean {meant}?"


def test_a_typo_in_a_request_gets_the_name():
    assert remedy_of(check_map, {"stael": 1}, REQUEST_PARAMETERS) == "did you mean stale?"


def test_a_short_option_is_not_a_typo_of_a_long_one():
    assert "--to" not in hint("-o", ["--to", "--output"], see="--help")
