"""Benchmarks, measured beside a peer in alternating rounds. scripts/bench runs them.

A benchmark is a row of `cluster_loads.py`, or a module with a `measure(stage)` and a docstring of one line.
Its name must be in a group of `catalog.py`. `harness/` has what they share. The load on a cluster comes from
`loadgen/`, a Go program that speaks to both sides.

Each benchmark supports a figure or a limit in the manual, or a test.
"""
