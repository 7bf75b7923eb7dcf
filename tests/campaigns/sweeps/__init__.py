"""Exhaustive sweeps: each file at rest is corrupted, and each call to a disk or backend fails."""
