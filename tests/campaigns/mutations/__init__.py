"""Bugs of other implementations, planted in ours. They prove that the tests against these bugs work.

`table.py` has the patches, and `plant.py` applies one. `test_mutations.py` does so, and runs the tests that
must then fail. A patch replaces a piece of one function's source. If that piece has changed, the patch fails
with an error.
"""
