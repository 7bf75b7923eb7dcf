"""The admin operations, from which the HTTP routes and the RPC methods are derived.

operations.py  declares each operation once
inputs.py      the types of their inputs
archiving.py   the leader's operations on the WAL archive
members.py     the leader's operations on the membership
compaction.py  a full merge on request
published.py   read access to published snapshots
counting.py    counts their rows
"""
