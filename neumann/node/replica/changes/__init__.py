"""Tracks the recent changes to rows, for watches and for the conflict checks of transactions.

recent_changes.py  serves the changes to watches
watch_history.py   keeps them across a restart
watchers.py        finds the waiting watchers that a write concerns
ranges.py          checks whether the ranges that a transaction has read were written to since
written.py         sorts a frame's writes for that check
"""
