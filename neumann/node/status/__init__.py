"""Reports the state of a node and of its cluster.

verdict.py            decides whether the cluster is SAFE, and why not
report.py             builds the replies of cluster-info and cluster-status
gauges.py             collects the numbers for /metrics
members.py            tells which members respond, and how many voters there should be

missing_nodes.py      the remedies for silent members, and for too few voters
archive_gap.py        what the status reports about a gap in the archive
peers_note.py         the note about an outdated `peers`
backup_setup_note.py  the note about voters that would not continue the backups
"""
