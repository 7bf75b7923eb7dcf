"""Corrupts the files of a stopped node. Each corruption must be reported, and no wrong data may be served.

directory.py creates the files, every.py corrupts them, and judge.py checks the result. __main__.py is
`scripts/campaign corruption`.
"""
