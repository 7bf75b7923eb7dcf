"""Exhaustive sweeps: each file of a stopped node breaks in turn, and so does each disk or bucket call."""
