"""`[backup] protect`: one line of configuration, real nodes, and the loss of all disks."""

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
