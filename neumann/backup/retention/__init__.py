"""Decides what a repository keeps. backup/expire.py deletes the rest.

policy.py           the retention policy, without I/O
limits.py           which limits apply: the caller's, the store's recorded ones, or the defaults
inventory.py        collects its input
inventory_cache.py  caches that input
"""
