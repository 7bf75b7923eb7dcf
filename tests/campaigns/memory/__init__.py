"""Whether the memory of a cluster levels off under a steady, mixed workload with dying clients."""
