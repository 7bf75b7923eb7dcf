"""A replica: what happens to every write, from the client's bytes to a row and the archive.

replica.py     joins the parts, and enforces the order of durability
proposer.py    turns client commands into frames
log_time.py    the timestamp of the next frame
peers.py       sends and receives the messages of other members
leader_traffic.py  counts the bytes from the leader as heartbeats
durability.py  writes and syncs the vote and the log; sync_mark.py records how far the log is durable
applier.py     applies committed frames and replies to clients
flush_limits.py  when writes and applying wait for a slow flush
reader.py      linearizable reads
commit_note.py notes the commit index at a stop, so that stale reads do not go back after a start
leader.py      what a leader starts automatically: markers, seals, membership changes
expiry.py      deletes expired rows; ages.py measures their age
expiry_note.py notes the rows that expire first, so that a start need not read all of them
opening.py     opens a data directory and checks it; file_system.py syncs it, in case it was just copied
waiters.py     wakes the tasks that wait for a state of the replica
responses.py     delivers responses
context.py     what the parts share; metrics.py what they count

archive/     the leader's side of the archive
reclaiming/  frees disk space
indexing/    the indexes of `find`
changes/     the recent changes, for watches and transactions
files/       snapshots, the retention of the log, scrub and repair
reports/     what the other nodes have reported
"""
