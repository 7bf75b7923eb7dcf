"""Tests point-in-time recovery (PITR) by restoring random histories to random targets.

A history is a family of clusters that share one archive, with failovers, wrong clocks, restores of restores
and retention.
"""
