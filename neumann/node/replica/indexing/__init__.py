"""Maintains the indexes of `find`, which are caches in memory.

indexes.py       keeps all indexes within their memory limit
index.py         builds one index, and keeps it current
cold_lookups.py  serves lookups of a text from a scan while their index is being built
"""
