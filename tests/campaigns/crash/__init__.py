"""Cuts the power after each disk operation of a simulated node, which must then keep all that it promised.

    witness.py      runs a cluster, and records one node's disk changes and promises
    runs.py         the scenarios ("runs") that are recorded
    enumerate.py    goes through the prefixes ("beginnings") of the changes, and what a power failure leaves
    restart.py      starts the node from one such disk, and checks it
    full.py         repeats a run with a full disk at each change, instead of a power failure

The node restarts on every subset of the unsynced changes (or on a sample, above 16), and with torn sectors.
Every 20th restart is itself interrupted.
"""
