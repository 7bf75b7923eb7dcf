"""Commands for snapshots and backup repositories."""
