"""Tests of `[backup] protect`, with which the leader archives its log and takes backups automatically.

Most of them run in virtual time (simulated.py). The sets below name the gauges that tests expect a node to
export with `copy_every` and with `protect`.
"""

COPY_METRICS = {
    "copy_ok",
    "copy_interval_seconds",
    "copy_last_success_timestamp_seconds",
    "copy_data_timestamp_seconds",
}
PROTECTION_METRICS = {
    "protection_ok",
    "protection_problem",
    "protection_lag_seconds",
    "backup_interval_seconds",
}
