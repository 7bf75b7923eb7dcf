"""`Store.revert`: writes back the rows that offline/changes/ has found in a repository.

row_change.py     one change of a row
packed_change.py  the same, validated and with packed values
revert.py         the steps of a revert
revert_rules.py   merges the changes of a row, and decides what to write (no I/O)
revert_spool.py   keeps the changes and those decisions on disk
revert_check.py   reads the current rows
revert_batch.py   the conditional writes, and the changes that they make
"""
