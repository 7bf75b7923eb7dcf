"""SQL over all rows at one index: SQLite reads them as virtual tables (decisions: SQL).

statement.py  runs one statement: limits, errors, and the columns that it needs
columns.py    the columns of a table, and their cells
star.py       all columns of a table, for SELECT *
affinity.py   which columns are declared INTEGER
spelling.py   names that differ only in case
syntax.py     what SQLite does not report about a statement
virtual.py    a table for SQLite: lookups, ranges and order by the key
prefilter.py  rules out rows before they are decoded
lookup.py     equalities from the indexes of `find`
join_index.py a temporary index for an equality join
warnings.py   fields that probably give an unexpected result
comparisons.py which columns a statement compares with text
ordering.py   which columns it sorts or compares at all
as_numbers.py which columns it treats as numbers
defaults.py   conditions that treat NULL like a field's default
tokens.py     a statement as words and parentheses

It works on any store.View, in the caller's thread; reads/queries.py and the command line call it.
"""
