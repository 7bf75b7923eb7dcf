"""Published snapshots: created, verified, pruned, and fetched from a leader (decisions: The store).

A published snapshot is a directory that is enough to restore a node. A node keeps it only for peers and
backups; the node itself runs on store/.
"""
