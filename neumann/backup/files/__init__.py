"""The files of a repository.

repository.py     its layout; access.py opens one
header_cache.py   caches the headers of log files
check_records.py  the records of verifications and drills
copy_records.py   the records of copies to other repositories
extent.py         the first and last segment of each timeline
probe_cache.py    what the leader's probe has read
lost_timelines.py the timelines of which only records are left
latest_backup.py  the backup that `latest` means
verdict.py        whether a backup is good; backup_records.py collects its input
expired.py        what `expire` has deleted in a copy
retire.py         retires a timeline
"""
