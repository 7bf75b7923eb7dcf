"""Publishing, verifying and pruning snapshots, and fetching them from a leader.

A published snapshot is a directory that is enough to restore a node. A node keeps it only for peers and
backups; the node itself runs on store/. See "The store" in docs/internals/decisions.md.
"""
