"""Optimistic, strictly serializable transactions.

transaction.py    the API
attempt.py        one run of a transaction
attempt_reads.py  its scans, finds and counts, which merge the buffered writes of own_writes.py
update.py         its `update` and `increment`
unawaited.py      finds a forgotten `await` on those two
seen_rows.py      the rows whose unknown fields a typed `put` can keep
retries.py        what happens between runs
pinned.py         reads from a view that the node has pinned
"""
