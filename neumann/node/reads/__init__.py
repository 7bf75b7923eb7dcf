"""The reads that a node serves beyond a single row.

queries.py       scans, SQL and exact counts
finding.py       `find` and `count`
transactions.py  validates what a transaction has read
views.py         pinned views, on which transactions run after a conflict; pinned.py is one of them
exports.py       several tables from one state, for `export`
watching.py      watches
offers.py        offers each due job to one worker at a time; queue_head.py has a queue's first keys
lock_turns.py    calls one waiter of a lock at a time; lock_line.py has a lock's waiters
job_counter.py   counts the jobs of each queue
row_gauge.py     the row count in /metrics
flushed_rows.py  the table files that the applications of a shared store read themselves
log_reads.py     the log for wal-receive, and its restore points
"""
