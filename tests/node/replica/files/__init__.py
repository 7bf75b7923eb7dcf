"""Snapshots, the retention of the log, scrub and repair."""
