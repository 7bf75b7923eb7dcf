"""Real faults on real processes: three servers in network namespaces, broken and repaired under load.

Also the exhaustive sweeps, which inject one fault at a time.
"""
