"""Finds out what a repository can restore. Restores, checks, listings, expiry and copies all ask here.

docs/internals/recovery.md defines the terms, such as recovery path, cut and survey.

The path to one target:

path.py             defines a recovery path, and lists the snapshots from which one can start
lineage_choice.py   chooses the timeline
find_path.py        chooses the snapshot, and explains why a target can't be reached
log_walk.py         follows the log from that snapshot to the target
bases.py            preselects backups by their names
clock_errors.py     finds the times that a wrong clock has made unreliable

All targets:

windows.py          finds the restorable windows of one timeline
survey.py           finds the restorable windows of all timelines
periods.py          turns those windows into the periods and gaps that `backup-list` and the web console show
summary.py          turns a survey into JSON
losses.py           records the known losses, which a restore of `latest` does not need

Whether `latest` has every write:

latest.py           tells checks and copies whether `latest` can be restored
lost_end.py         refuses `latest` if the end of the log is known to be missing
evidence.py         finds how far the log went, according to a repository's records
coverage.py         compares an archive with the running cluster
newest_backup.py    resolves `latest` in a backups-only copy
newest_state.py     refuses the backup `latest` unless it is the newest state
"""
