"""Maintains a replica's snapshots, table files and log segments.

snapshots.py      takes and publishes snapshots
pruning.py        removes old published snapshots
log_retention.py  drops old log segments
scrub.py          reads all files to detect corruption
repair.py         replaces corrupt files with copies from other members
space.py          watches the free disk space
"""
