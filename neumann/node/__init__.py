"""A running node: its life cycle, its write path, and the requests that it serves.

node.py               `Node`, which servers and embedding programs call; any node accepts any request
forwarding.py         forwards requests to the leader
named_writes.py       keeps named sessions for the writers over HTTP
direct.py             fast paths for a caller in the only member's process
leader_operations.py  the leader's part of snapshots, pauses and restore points
gap_recorder.py       replicates a gap in the archive of an archive_command, and its end
change_log.py         logs when the status changes

protection/  the leader's automatic backups
admin/       the admin operations
reads/       scans, `find`, SQL, watches and due jobs
lifecycle/   starts and stops the replica in a data directory
status/      the verdict, the replies that describe the cluster, and the metrics
discovery/   decides which cluster and timeline a node belongs to
replica/     the write path
"""
