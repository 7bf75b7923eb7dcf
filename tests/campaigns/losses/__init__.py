"""Destroys all disks of a protected cluster of real processes, and measures the loss.

The nodes are killed in steady state, within 10 s of a leader kill, a transfer or a rolling restart, and 5 to
10 s after an outage of the repository.
"""
