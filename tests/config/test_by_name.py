"""The configuration that a node sends to a helper process, which may run another release."""

import json

from neumann.config import BackupConfig, Config, NodeConfig, WalConfig
from neumann.config.by_name import decode_config, encode_config


def test_it_arrives_unchanged():
    config = Config(
        node=NodeConfig(id="n1", data_dir="/data/\udcff", peers={"n1": "h1:7878"}),
        wal=WalConfig(retain_entries=10**30),
    )
    assert decode_config(encode_config(config)) == config


def test_missing_keys_get_their_defaults_and_unknown_ones_are_ignored():
    sent = {"backup": {"removed": 1, "keep_min": 3}, "removed": {}}
    assert decode_config(json.dumps(sent)) == Config(backup=BackupConfig(keep_min=3))
