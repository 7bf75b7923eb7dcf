"""Simulations and fault campaigns. `scripts/campaign NAME` runs one at length; its tests run a slice."""
