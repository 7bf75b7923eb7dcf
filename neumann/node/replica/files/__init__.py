"""Maintains a replica's snapshots, table files and log segments.

snapshots.py        takes and publishes snapshots
pruning.py          removes old published snapshots
log_retention.py    drops old log segments
scrub.py            reads all files to detect corruption
repair.py           replaces corrupt files with copies from other members
corrupt_files.py    removes corrupt files that no member has and this node does not need
sealed_segments.py  checks that a segment has the committed entries
log_loss.py         keeps elections safe if the log has lost frames
file_system.py      syncs the directory at a start, in case it was just copied
space.py            watches the free disk space
"""
