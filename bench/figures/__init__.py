"""The figures that the README and docs/internals/performance.md publish.

Each JSON file here is what one run of `scripts/bench --json` has written. tables.py chooses figures from
them, and `python -m bench.figures` writes the tables into the pages. To measure a benchmark again, replace
the file that has it.
"""
