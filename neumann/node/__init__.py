"""The life cycle of a data directory, and the requests of servers, embedding programs and operators.

node.py        `Node`, which they call; any node accepts any request
host.py        `Host`: holds the data directory and its replica
life_cycle.py  joins the parts that open and close the replica
directory.py   notices a data directory that was deleted or replaced
startup.py     what a starting node does: a pure decision table
starting.py    carries that decision out; restoring.py restores an empty cluster
installing.py  installs the leader's snapshot
peer_watch.py  probes the peers of a running replica; diagnosis.py explains a failed probe
state_check.py whether a cluster could be bootstrapped from this node's state
readiness.py   whether a rollout may continue past this node
explain.py     the report of --explain-start
formation.py   how a node without a vote becomes a member
rejoin.py      how a member sets its state aside and joins as new
quorum_loss.py recovery instructions after a loss of quorum
split_brain.py split-brain detection; fencing.py has the fencing rule
forwarding.py  forwards requests to the leader
failover.py    starts an election when the leader's process is gone
direct.py      fast paths for a caller in the only member's process
admin.py       the admin operations, each declared once
inputs.py      the types of their inputs
operations.py  what the leader does for them
published.py   read access to published snapshots; counting.py counts their rows
queries.py     scans, SQL, exact counts; transactions.py validates what a transaction has read
views.py       pinned views, on which transactions run after a conflict
finding.py     `find` and `count`
offers.py      offers each due job to one worker at a time; queue_head.py has a queue's first keys
job_counter.py counts the jobs of each queue
watching.py    watches
log_reads.py   the log for wal-receive, and its restore points
status.py      what a node reports about itself; change_log.py logs when that changes
"""
