"""Tests the Raft core against an adversary. moves.py has what it can do, and schedules.py plays the seeds."""
