"""Restores a state from snapshots and the archived log, which `archive/` reads.

One engine serves point-in-time recovery, full restore and disaster recovery. It never starts a node.

Entry points:

prepare.py        `planned_restore` turns a request into a checked plan, and changes nothing
execute.py        `execute_plan` executes that plan
automatic_restore.py  does both for `restore_if_missing`
make_latest.py    records a finished restore in its repository
init_cluster.py   bootstraps a cluster from one node

Planning, in which prepare.py calls plan.py, and that calls path.py:

plan.py           `Request` and `Plan`; lists the source, and tries its snapshots until one is usable
path.py           follows the log from a snapshot to the target
survey.py         finds the restorable windows of all timelines
bases.py          preselects backups by their names
newest_backup.py  `latest` in a backups-only copy
divergence.py     the snapshots and writes of a rolled-back node, which `latest` leaves out
lost_end.py       refuses `latest` if the end of the log is known to be missing
evidence.py       how far the log went, according to a repository's records
losses.py         known losses, which a restore of `latest` does not need
clock_errors.py   unreliable timestamps
entries.py        describes the entries around a target
later_writes.py   counts the writes that a restore discards
preview.py        predicts the outcome for a dry run
sibling_snapshots.py  uses the snapshots/ beside a --wal-dir
notes.py          what a plan tells the operator
latest_warnings.py  what a restore of the backup `latest` leaves out
destination.py    the directory and node of a restore, and what it will do to them

Execution:

membership.py     the newest membership in a data directory or an archive
archived_members.py  the same search with a time limit, for init-cluster and rejoin
roster.py         the nodes to query: `peers`, and the recorded members
peers.py          checks that none of them serves the cluster
recorded_peers.py  the same check for an aside-return without a configuration
base_tables.py    finds, checks and links the table files of the snapshot
download.py       copies table files, and verifies them on the way
downloaded.py     remembers them for the check of the next backup
replay.py         replays the log into table files
log_frames.py     reads the frames for a replay
content.py        counts the rows of a state
merging.py        finishes a backup's compaction during an automatic restore
segment_ends.py   records the segments that an automatic restore has verified, for the node's probe
adopt.py          makes a directory a member, on a new timeline
swap.py           replaces the old state, which goes to aside/

Checks:

tarball.py        recognizes a tarball that was unpacked inside the data directory
consistency.py    checks that store/ and raft/ belong together
coverage.py       compares an archive with the running cluster
summary.py        a survey of an archive as JSON
"""
