"""Campaigns: randomized or exhaustive searches for bugs, one to a package.

`scripts/campaign NAME` runs one at length. Its tests run a small sample, and plant bugs that it must find.
"""
