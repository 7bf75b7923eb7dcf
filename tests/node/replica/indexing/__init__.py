"""The indexes of `find`."""
