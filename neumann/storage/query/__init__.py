"""Read-only SQL over the rows at one log index, which SQLite reads as virtual tables.

It works on any store.View, in the caller's thread. node/reads/queries.py and the command line call it. Start
with statement.py, and see "SQL" in docs/internals/decisions.md for the reasons.

Running a statement:
    statement.py     the entry point, which repeats a statement until its assumptions hold
    attempt.py       those assumptions
    result.py        its parameters and its result
    resolution.py    the tables and fields that a statement names
    database.py      the SQLite connection for one run
    execution.py     preparing and executing, within limits
    refusals.py      SQLite's errors, with remedies
    syntax.py        what SQLite does not report about a statement

Columns:
    columns.py       the columns of a table, and their cells
    star.py          all columns of a table, for SELECT *
    empty_tables.py  the columns of a table that has neither rows nor a model
    affinity.py      which columns are declared INTEGER
    spelling.py      names that differ only in case

What values mean:
    modeled.py       what the model of a typed table says about a field
    recorded.py      the same as the store records it, for every reader
    decimals.py      Decimals and durations as numbers
    instants.py      times as instants
    nested_times.py  the same inside nested values
    mistakes.py      refuses a comparison that takes a text for a number
    scopes.py        which stored column a name stands for
    grammar.py       which words are operands, aliases and aggregates
    ambiguity.py     refuses a result that depends on whether a text is a number
    usage.py         how a statement uses a column, which saves most of those checks

Reading rows:
    virtual.py       a table for SQLite: lookups, ranges and order by the key
    planner.py       which constraints a table takes, and their cost
    prefilter.py     rules out rows before they are decoded
    decoder.py       decodes only the fields that a statement names
    lookup.py        equalities from the indexes of `find`
    join_index.py    a temporary index for an equality join
"""
