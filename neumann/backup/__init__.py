"""Backup repositories: taking, listing, verifying, copying and expiring backups, and restore drills.

`repository.py` states the layout. The commands and the leader's jobs (protection/) share this code.
"""
