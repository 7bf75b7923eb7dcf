"""Mutation tests: bugs are planted in the product, to show that the tests against them can fail.

table.py has bugs of the Raft core, sessions, locks and queues, most of them known from other implementations.
plant.py applies one to the running process, and test_mutations.py runs the tests that must then fail.
backup_table.py and test_backup_bugs.py do the same for backups, in a copy of the source.

A patch replaces a piece of source text. If that piece has changed, the patch fails with an error.
"""
