"""Real faults on real processes: three servers in network namespaces, broken and repaired under load.

Also the exhaustive sweeps, which inject one fault at a time.

Ten clients run while the campaign kills and suspends servers, partitions them in nine shapes, fills and
freezes disks, and replaces a disk by an empty one.
"""
