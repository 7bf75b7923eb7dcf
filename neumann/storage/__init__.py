"""Everything that a node stores on its own disk, and the code that reads and changes it.

query/     SQL over the rows
snapshot/  published snapshots
store/     the rows, in an LSM tree
wal/       the write-ahead log
machine/   what a committed entry does to the rows, without I/O
"""
