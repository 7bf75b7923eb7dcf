"""The rows: a memtable over sorted tables, and the manifests that name them (decisions: The store).

The store has no redo log of its own; the node's log serves as one. At a snapshot marker the memtable is
frozen, and a helper process writes it as a table. `Checkpointer` directs that; reads use `LsmTree`.
"""
