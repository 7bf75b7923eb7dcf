"""Decides what a repository keeps. backup/expire.py deletes the rest.

policy.py           the retention policy, without I/O
inventory.py        collects its input
inventory_cache.py  caches that input
"""
