"""Decides which retention limits apply to a repository, and records those of its store there.

`expire` often runs on a machine without the store's configuration. So a limit that the caller does not set is
the longer of the default and the one in the record `cluster/config`. Only the leader lowers a recorded limit:
any other writer may have another configuration, or an outdated copy of the record.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any, NamedTuple

from neumann.backup.files.repository import CLUSTER, RepositoryFiles
from neumann.backup.retention.policy import Keep
from neumann.config import BackupConfig, Config, hide
from neumann.errors import Corrupt

CONFIG = "config"
KEYS = ("keep_full_days", "keep_snapshot_days", "keep_weekly_days", "keep_min", "backup_every")
"""The keys of [backup] that retention reads. `backup_every` sets how long a gap between backups counts."""


class Limit(NamedTuple):
    """The value of one of the `KEYS`. `source` is "option", "configuration", "repository" or "default"."""

    value: float
    source: str


def options(days: int | None, weekly_days: int | None, least: int | None) -> dict[str, Limit]:
    """The limits among the flags or arguments of `expire`."""
    values = {"keep_full_days": days, "keep_weekly_days": weekly_days, "keep_min": least}
    return {key: Limit(value, "option") for key, value in values.items() if value is not None}


def for_expiry(repository: RepositoryFiles, explicit: Mapping[str, Limit]) -> dict[str, Limit]:
    """All limits, by key. Raises Corrupt for a corrupt or unreadable record, which may hide longer ones."""
    try:
        record = {} if explicit.keys() >= set(KEYS) else repository.read_record(CLUSTER, CONFIG)
    except Corrupt as error:
        error.message = f"the store's retention limits are unknown: {error.message}"
        error.remedy = (
            "make that file readable, or replace it from a copy; or delete it, and pass the limits to expire"
        )
        raise
    return _complete(explicit, record)


def for_listing(repository: RepositoryFiles, explicit: Mapping[str, Limit]) -> Keep:
    """A listing deletes nothing, and reports a corrupt record itself, so it continues with the defaults."""
    return as_keep(_complete(explicit, repository.read_cache(CLUSTER, CONFIG)))


def as_keep(limits: Mapping[str, Limit]) -> Keep:
    """The input of the policy."""
    values: dict[str, Any] = {key: limit.value for key, limit in limits.items()}
    return Keep.of(BackupConfig(**values))


def _complete(explicit: Mapping[str, Limit], record: Mapping[str, Any]) -> dict[str, Limit]:
    defaults = _limits_in({})
    inherited = {
        key: Limit(value, "repository") if value > defaults[key] else Limit(defaults[key], "default")
        for key, value in _limits_in(record).items()
    }
    return {**inherited, **explicit}


def _limits_in(record: Mapping[str, Any]) -> dict[str, float]:
    """A key that the record lacks has its default."""
    section = asdict(BackupConfig()) | record.get("backup", {})
    return {key: section[key] for key in KEYS}


def config_record(cluster_id: str, config: Config) -> dict[str, Any]:
    """The body of `cluster/config`: the configuration without secrets."""
    sections = {section: keys for section, keys in asdict(config).items() if section != "security"}
    sections["wal"]["archive_command"] = hide(sections["wal"]["archive_command"])
    return {"cluster_id": cluster_id, **sections}


def record_as_leader(repository: RepositoryFiles, record: Mapping[str, Any]) -> None:
    """Replace the stored record if it has other limits, or cannot be read."""
    try:
        is_current = _limits_in(repository.read_record(CLUSTER, CONFIG)) == _limits_in(record)
    except Corrupt:
        is_current = False
    if not is_current:
        repository.write_record(CLUSTER, CONFIG, record)


def record_without_lowering(repository: RepositoryFiles, record: Mapping[str, Any]) -> None:
    """Replace the stored record, but keep those of its limits that are longer."""
    try:
        stored = repository.read_record(CLUSTER, CONFIG)
    except Corrupt:  # Its limits may be longer, so it stays. Checks and `expire` report it.
        return
    limits = _limits_in(record)
    longer = {key: value for key, value in _limits_in(stored).items() if value > limits[key]}
    if stored and longer:
        record = {**record, "backup": record.get("backup", {}) | longer}
    if record != stored:
        repository.write_record(CLUSTER, CONFIG, record)
