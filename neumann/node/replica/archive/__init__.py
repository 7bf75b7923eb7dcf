"""Connects the leader's log to the archiver of `backup/archive/`.

archiving.py     runs the archiver, and refuses writes if it is too far behind
archived_log.py  presents the log to the archiver, and fetches missing segments from other members
command_tail.py  archives the end of the log with `archive_command`
protector.py     declares what a replica needs from `[backup] protect`
"""
