"""Keeps what the other nodes have reported outside the log.

member_reports.py    what the polls and probes have found out about each node
reported_setups.py   the backup settings of the other members
reported_members.py  the members that only other nodes know of so far
"""
