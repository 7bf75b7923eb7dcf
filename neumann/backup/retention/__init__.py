"""Decides what a repository keeps. backup/expire.py deletes the rest.

Terms:
    inventory         The input of the policy: a repository's timelines, backups and log files.
    abandoned branch  Log and backups outside the cluster's lineage, which a restore has left behind.
    suspended         Retention deletes nothing, for a stated reason (`RetentionPlan.held`).

policy.py           the retention policy, without I/O
limits.py           which limits apply: the caller's, the store's recorded ones, or the defaults
inventory.py        takes the inventory
inventory_cache.py  caches the manifests and checks that an inventory reads
"""
