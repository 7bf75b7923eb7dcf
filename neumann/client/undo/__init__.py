"""`Store.revert`: writes back the rows that offline/changes/ has found in a repository.

row_change.py    one change of a row
revert.py        the steps of a revert
revert_spool.py  keeps its input on disk
revert_check.py  compares that input with the current rows
"""
