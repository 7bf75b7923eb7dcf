"""The state machine: applies committed entries, without I/O.

The log alone determines the state (R3 in docs/internals/architecture.md).

The live node, a replay and the flush job all use this package, so their results can't differ.
"""
