"""Finds what changed between two states in a repository: `Repository.diff` and `Repository.history`.

A diff compares each row in the two states, and a history lists every change between them. Both replay the
archived log on top of a backup. Start reading at compare.py or history.py.

Terms:
    bound       One end of a diff or a history: the state after an index on a timeline.
    log window  The log between two bounds, or "window" for short. It is not a restorable window.
    span        A range of log to replay, with the snapshot from which the replay starts.
    writer      A named program that writes, or one of its runs.
    run         One execution of a program, identified by its first session (format/naming.py).
    series      The entries whose changes have the same table, writer, kind and changed fields.
    group       The changes of a series between two indexes.

Diff and history:
    compare.py         computes the diff of two states
    history.py         reads every change of a row or a table
    change_builder.py  turns replayed entries into the changes of a history
    result.py          defines the iterator that a diff and a history return
    transactions.py    finds the transactions that a revert would split, and counts their jobs
    jobs.py            recognizes the queue jobs that an entry added or finished

What to read:
    bounds.py          resolves a bound to a state
    log_window.py      finds and checks the log that a history reads
    reserved.py        warns about an application's rows in the table of the locks
    earlier.py         warns about the log before the window
    selection.py       selects rows by table and key
    filters.py         selects changes by kind, fields and value

Replay:
    spans.py           replays the log between two states
    trace.py           reports what each replayed entry writes
    writes.py          translates those writes into rows of user tables
    states.py          reads a row with its expiry
    adjacent.py        reads many adjacent rows with one scan
    skipping.py        skips the log in which a row did not change
    dependencies.py    finds the conditions that a query about a few rows depends on
    steps.py           reports the progress of each pass over the log

Writers:
    names.py           finds the writer of a session
    runs.py            counts what each run tried to write
    run_selection.py   selects runs by name
    writer_list.py     fits the counts of all runs on one screen

Summary:
    summary.py         presents a history as groups with their revert options, and as counts over time
    tally.py           counts the changes of each series
    field_tally.py     also counts the new values of one field
    groups.py          builds the largest groups
    field_groups.py    builds the groups for one field
    rates.py           splits a series where its rate changes

JSON:
    lines.py           writes and reads changes as JSON Lines
    exact_numbers.py   protects their numbers from tools that round
    helper_jobs.py     builds the list of writers and the summary for the web console, in a helper process
    samples.py         converts the sample changes in that summary
    documents.py       declares the types of both documents
"""
