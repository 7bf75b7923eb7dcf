"""Operations on repositories and data directories that need no running node.

repository.py  the public `Repository`
past.py        the rows at a point in time
in_place.py    reads a backup's rows where they are, without a copy
changes/       the diff of two points in time, and the history of a row
tools/         import, export and checks of a data directory
"""
