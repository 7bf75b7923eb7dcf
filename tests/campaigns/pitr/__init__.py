"""Restores of random histories to random targets.

A history is a family of clusters over one archive, with failovers, wrong clocks, restores of restores and
retention.
"""
