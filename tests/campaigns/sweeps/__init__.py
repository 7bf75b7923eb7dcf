"""Exhaustive sweeps: each file at rest is damaged, and each call to a disk or backend fails."""
