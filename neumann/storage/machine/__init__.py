"""PURE: what a committed entry means. The log alone decides the state (R3).

The live node, a replay and the flush job all use this package, so their results can't differ.
"""
