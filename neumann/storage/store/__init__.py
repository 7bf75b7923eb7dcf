"""The LSM tree that holds a node's rows: a memtable, sorted table files, and the manifests that list them.

The store has no redo log of its own; the node's WAL serves as one. At a snapshot marker the memtable is
frozen, and a helper process writes it as a table file.

Start with `LsmTree` (store.py) for reads, and with `Checkpointer` (checkpoint.py) for flushes and merges.
"The store" in docs/internals/decisions.md explains the design.
"""
