"""`Store.revert`: writes back the rows that offline/changes/ has found in a repository.

A *change* is one row in two states, `before` and `after`. A *chain* is a sequence of changes of one row, or
of one field, in which each starts from the result of the previous one. A revert *folds* the newest chain into
one change, and compares that with the current row. A *conflict* is a change that it cannot undo, because of
a later write. A *spool* is a temporary file for intermediate results.

row_change.py       one change of a row
change.py           its internal form, with packed values
extras.py           keeps `writer` and `warnings` in copies
fields.py           compares and describes the fields of two values (no I/O)
conditions.py       the conditions of `where` (no I/O)
source.py           what a diff or a history knows beyond its changes
spool.py            keeps intermediate results on disk
revert.py           the steps of a revert
revert_check.py     reads the current rows
revert_rules.py     folds the changes of a row, and decides what to write (no I/O)
merge.py            the same, field by field (no I/O)
decision.py         the result of both
revert_batch.py     the conditional writes, and the changes that they make
report.py           what a revert does, and what it leaves
conflicts.py        keeps its conflicts
updates.py          looks for good updates among the selected ones
report_warnings.py  puts its warnings into words
"""
