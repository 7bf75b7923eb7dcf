"""Harnesses that several packages of tests, the campaigns and the benchmarks share."""
