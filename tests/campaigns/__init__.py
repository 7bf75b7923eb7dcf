"""Searches for bugs. `scripts/campaign NAME` runs one at length; its tests run a slice, and plant bugs."""
