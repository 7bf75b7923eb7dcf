"""`Store.revert`: writes back the rows that offline/changes/ has found in a repository.

row_change.py     one change of a row
change.py         its internal form, with packed values
fields.py         compares the fields of two values (no I/O)
conditions.py     the conditions of `where` (no I/O)
source.py         what a diff or a history knows beyond its changes
spool.py          keeps intermediate results on disk
revert.py         the steps of a revert
revert_rules.py   merges the changes of a row, and decides what to write (no I/O)
revert_check.py   reads the current rows
revert_batch.py   the conditional writes, and the changes that they make
"""
