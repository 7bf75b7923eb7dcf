"""What changed between two states in a repository: `Repository.diff` and `Repository.history`.

bounds.py         finds the state that a bound means
log_window.py     finds and checks the log that a history reads
earlier.py        warns of the log before it
steps.py          the progress of its passes over that log
names.py          finds the writer of a session
runs.py           counts what each run tried to write, and selects runs
writer_list.py    folds those counts to one screen
spans.py          replays the log between two states
trace.py          a replay that reports what each entry writes
adjacent.py       reads many adjacent rows with one scan
skipping.py       leaves out the log in which a row did not change
dependencies.py   finds the conditions that a small question depends on
states.py         reads a row with its expiry
selection.py      selects rows by table and key
filters.py        selects changes by kind, fields and value
compare.py        the diff of two states
history.py        every change of a row or a table
result.py         the iterator that both return
transactions.py   finds the transactions that a revert would split, and counts their jobs
jobs.py           recognizes the jobs that an entry added or finished
summary.py        a history as a few groups with their revert options, and as counts over time
tally.py          counts the changes of each entry for it
field_tally.py    counts the new values of one field too
rates.py          splits a group where its rate changes
lines.py          writes and reads them as JSON Lines
exact_numbers.py  protects their numbers from tools that round
helper_jobs.py    the list and the summary for the web console, made in a helper process
documents.py      declares the JSON of both
"""
