"""Three instances of one application, each with its own disk, share one repository in virtual time.

blocking.py  threads that pause at requests, so that the requests of instances interleave
instance.py  one run of the real `open` and `close`
bucket.py    the repository, and what an operator does with it
checker.py   the rule, judged from what the application was told
times.py     restores to random times in the listed windows
world.py     the steps of the application and the operator
scenario.py  the episodes that a seed chooses
faults.py    the faults that the campaign must find when they are planted

The instances run neumann/embedded/lifecycle.py. A seed mixes clean and killed runs, exit handlers, kept and
lost volumes, runs without writes, overlaps, outages, late uploads, wrong clocks, expiring rows, pauses of
weeks, rollbacks to an earlier image of a disk, and an operator's restores and retirements. An upload that
arrives after the next instance has started counts as an overlap. `--plant` adds a fault that the campaign
must find.

The operator runs the printed `timeline-retire` commands, singly and in pairs, and each may lose only the
writes that it announced. Random times in the listed windows must restore exactly, unless a conflict, an
operator or a wrong clock intervened.
"""
