"""The life of a data directory, and the requests of servers, embedding programs and operators.

node.py        `Node`, which they call; any node takes any request
host.py        `Host`: waits, forms, joins, runs, installs and rejoins
startup.py     what a starting node does: one pure table
formation.py   how a node without a vote becomes a member
rejoin.py      how a member gives up its state and joins as new
forwarding.py  calls of the leader
admin.py       the admin operations, each declared once
inputs.py      the types of their inputs
operations.py  what the leader does for them
published.py   read access to published snapshots
queries.py     scans, SQL, exact counts
log_reads.py   the log for wal-receive, and its restore points
status.py      what a node reports about itself
"""
