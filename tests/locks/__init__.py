"""Locks: on a simulated cluster, and with real nodes, threads and forks."""
