"""`[backup] protect`: one line of configuration, real nodes, and the loss of all disks."""

PROTECTION_METRICS = {
    "protection_ok",
    "protection_problem",
    "protection_lag_seconds",
    "backup_interval_seconds",
}
