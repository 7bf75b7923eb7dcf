"""Restarts a whole node after every step that its disk was told to do. What it had promised must be there.

`witness.py` runs a cluster, and notes what one node has promised after each change of its disk. `runs.py` has
the runs. `restart.py` starts the node again from what a power failure leaves, and judges it. `enumerate.py`
goes through all beginnings of a run, and through the subsets of what was not synced.

The node restarts on every subset of the unsynced changes (or on a sample, above 16), and with torn sectors.
Every 20th restart is itself interrupted.
"""
