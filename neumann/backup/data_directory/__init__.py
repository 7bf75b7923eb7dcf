"""Puts a new or restored state into a data directory, so that a node can start from it.

adopt.py          makes a directory a member, on a new timeline
swap.py           replaces the old state, which goes to aside/
tarball.py        finds the backup in a tarball that was unpacked inside the directory
unknown_files.py  decides whether that backup can be adopted, and otherwise how to recover it
consistency.py    checks that store/ and raft/ belong together
damage.py         chooses the remedy for corrupt or missing files
"""
