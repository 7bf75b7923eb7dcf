"""Backup and restore. The commands and the leader's automatic backups (node/protection/) share this code.

take.py       takes a backup; remote.py reaches the cluster, and admission.py checks the repository first
pacing.py     how long a backup pauses between its reads from a busy node
upload.py     copies a snapshot into a repository; tables.py copies one table file
verify.py     every check of a repository; integrity.py defines its problems, lost_log.py decides
              which lost log is none, and loss_advice.py says how to end a loss
damage.py     records corrupt table files, and the backups that share them; repair.py replaces them
refill.py     archives lost log again from a node's segments
drill.py      restore tests; textfile.py writes their metrics
listing.py    what a repository contains, and what can be restored from it
manage.py     pins, unpins and deletes one backup, and gives up lost log
expire.py     deletes what the retention policy does not keep
copy.py       copies a repository to a second location; copy_selection.py chooses the files,
              copy_log.py transfers the log, copy_retired.py the marker files of retired timelines, and
              copy_check.py checks that `latest` can be restored there
copy_lag.py   finds the oldest write that no copy has
standing.py   what a restore of `latest` would do with a running cluster's timeline
directory_verdict.py  whether an embedded node keeps its data directory, or replaces it with `latest`
readers.py            the timelines of instances that have only read, and so outdate no directory

retention/       the retention policy
restore/         plans and executes a restore, with the next three packages
data_directory/  puts a new or restored state into a data directory
replay/          builds a past state from a snapshot and the log
restorable/      finds out what a repository can restore
files/           the layout of a repository, and its records
archive/         writes and reads the archived log

Terms, in addition to those of docs/concepts.md and of the sub-packages:

copy      A second repository, the target, that `backup-copy` fills from the source repository.
problem   An error that a check collects instead of raising. Its blame (findings.py) decides what the check
          may record.

docs/internals/recovery.md has the terms and rules of restores, such as *standing*.
"""
