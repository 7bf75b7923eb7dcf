"""`[backup] protect`: the leader keeps a repository restorable, and reports whether it is.

    service.py      `Protection`: attaches to a node, and starts a `Leadership` whenever it leads
    leadership.py   the loops of one leader: probe, repair, back up; and the status that follows from them
    stream.py       uploads committed frames and sealed segments
    probe.py        reads what a restore of `latest` needs, in a few requests
    log_files.py    blocking operations on the log in the repository
    calls.py        runs those in threads, and repeats one that hangs
    jobs.py         backup, verification and expiry, in a worker process

Everything reaches the outside through the node's `Env`, so tests/protection/sim runs it in virtual time.
"""

from neumann.protection.service import Protection

__all__ = ["Protection"]
