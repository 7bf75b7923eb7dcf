"""What the benchmarks share: the peer, the load generator, the rounds, the report."""
