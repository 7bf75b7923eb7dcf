"""Optimistic, strictly serializable transactions.

transaction.py    the API
attempt.py        one run of a transaction
attempt_reads.py  its scans and finds, which merge the buffered writes of own_writes.py
retries.py        what happens between runs
pinned.py         reads from a view that the node has pinned
"""
