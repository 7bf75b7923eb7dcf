"""Builds the table files of a past state from a snapshot and the log after it.

base_tables.py  finds, checks and links the table files of the snapshot
download.py     copies table files, and verifies them on the way
downloaded.py   remembers them for the check of the next backup
log_frames.py   reads the frames for a replay
replay.py       applies those frames, and writes the new table files
content.py      counts the rows of a state, and computes their digest
"""
