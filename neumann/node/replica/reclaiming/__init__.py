"""Frees disk space: that of dead rows, and that of spare files when the disk is nearly full.

full_merge.py  decides when all table files are merged, which drops replaced and deleted rows
shortage.py    decides which snapshots and log to give up when files/space.py reports a shortage
reclaimer.py   removes them
"""
