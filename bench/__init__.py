"""Benchmarks, measured beside a peer in alternating rounds. scripts/bench runs them.

A benchmark is a row of `cluster_loads.py`, or a module with a `measure(stage)`. `--help` prints the first
line of that module's docstring, and the rest explains the method and the figures. Its name must be in a group
of `catalog.py`. `harness/` has the shared code. The load on a cluster comes from `loadgen/`, a Go program
that speaks to both sides.

Each benchmark supports a figure or a limit in the manual, or a test.
"""
