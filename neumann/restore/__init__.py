"""Restores a state from snapshots and the archived log (decisions: Recovery).

One engine serves point-in-time recovery, full restore and disaster recovery. It never starts a node.

targets.py        recovery targets: a time, an index, a name
catalog.py        the files of an archive, and its gaps
timelines.py      timelines across restores
clock_errors.py     unreliable timestamps
path.py           from a snapshot through the log to a target
entries.py        describes the entries around a target
plan.py           what a restore will do
restore.py        executes a plan
replay.py         replays the log into table files
adopt.py          makes a directory a member, on a new timeline
swap.py           replaces the old state, which goes to aside/
init_cluster.py   bootstraps a cluster from one node
coverage.py       compares an archive with the running cluster
contradiction.py  detects a backup that the log contradicts
search.py         finds the entries that wrote to a row
summary.py        a survey of an archive as JSON
"""
