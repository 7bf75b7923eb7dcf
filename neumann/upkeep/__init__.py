"""The upkeep of a replica's files: snapshots, repair, scrubbing, and free disk space.

context.py    what all parts of a replica share, and its interface to them
snapshots.py  turns markers into snapshots, publishes and prunes them, and drops log that is no longer needed
repair.py     replaces corrupt files with copies from other members
scrub.py      reads all files regularly, so that corruption is found before a file is needed
space.py      refuses writes before the disk is full
metrics.py    what a node counts about itself
"""
