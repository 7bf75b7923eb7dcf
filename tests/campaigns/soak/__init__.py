"""The soak campaign: real faults on three real servers in network namespaces, under load.

Ten clients run while the campaign kills and suspends servers, partitions them in nine shapes, fills and
freezes disks, and replaces a disk by an empty one. Start reading at soak.py.
"""
