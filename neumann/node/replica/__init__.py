"""A replica: what happens to every write, from the client's bytes to a row and the archive.

replica.py     joins the parts, and enforces the order of durability
proposer.py    turns client commands into frames
log_time.py    the timestamp of the next frame
peers.py       sends and receives the messages of other members
leader_traffic.py  counts the bytes from the leader as heartbeats
member_reports.py  what the polls and probes have found out about the other nodes
reported_members.py  the members that only other nodes have reported so far
reported_setups.py  the backup settings that the other members have reported
durability.py  writes and syncs the vote and the log; sync_mark.py records how far the log is durable
applier.py     applies committed frames and replies to clients
flush_limits.py  when writes and applying wait for a slow flush
reader.py      linearizable reads
commit_note.py notes the commit index at a stop, so that stale reads do not go back after a start
leader.py      what a leader starts automatically: markers, seals, membership changes
expiry.py      deletes expired rows; ages.py measures their age
expiry_note.py notes the rows that expire first, so that a start need not read all of them
recent_changes.py  the changes for watches; watch_history.py keeps them across a restart
watchers.py    the watchers that wait for a change, by table and prefix
ranges.py      whether a transaction's ranges were written to; written.py sorts a frame's writes for that
indexes.py     the indexes of `find`; index.py builds one and keeps it current
cold_lookups.py  serves lookups of a text from a scan while their index is being built
archiving.py   the leader's side of the archive; archived_log.py is the log as the archiver sees it
command_tail.py  archives the end of the log with archive_command; protector.py is the interface of `protect`
snapshots.py   takes and publishes snapshots; log_retention.py drops old log segments
full_merge.py  decides when all table files are merged, to free the space of dead rows
scrub.py       reads all files to detect corruption; repair.py fetches intact copies from peers
pruning.py     removes old published snapshots
space.py       watches free disk space; shortage.py decides what to give up, and reclaimer.py removes it
opening.py     opens a data directory and checks it; file_system.py syncs it, in case it was just copied
waiters.py     wakes the tasks that wait for a state of the replica
responses.py     delivers responses
context.py     what the parts share; metrics.py what they count
"""
