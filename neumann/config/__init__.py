"""The configuration: one frozen value for the entire process.

`load` reads TOML text, the environment and the command line. `check` checks a `Config` that code has built.
`changes` reports which changes a running node can apply. by_name.py sends a `Config` to a helper process.
"""

from neumann.config.changes import Changes, SettingChange, changes
from neumann.config.keys import (
    NODE_ID,
    ROLES,
    SECTIONS,
    BackupConfig,
    Config,
    LimitsConfig,
    LogConfig,
    NodeConfig,
    RaftConfig,
    SecurityConfig,
    SnapshotConfig,
    StoreConfig,
    WalConfig,
    hide,
    is_loopback,
    split_address,
)
from neumann.config.reader import decode, from_dict, from_names, load, unknown_names
from neumann.config.validation import check, check_admits_peers
from neumann.config.values import parse_duration, parse_size

__all__ = [
    "NODE_ID",
    "ROLES",
    "SECTIONS",
    "BackupConfig",
    "Changes",
    "Config",
    "LimitsConfig",
    "LogConfig",
    "NodeConfig",
    "RaftConfig",
    "SecurityConfig",
    "SettingChange",
    "SnapshotConfig",
    "StoreConfig",
    "WalConfig",
    "changes",
    "check",
    "check_admits_peers",
    "decode",
    "from_dict",
    "from_names",
    "hide",
    "is_loopback",
    "load",
    "parse_duration",
    "parse_size",
    "split_address",
    "unknown_names",
]
