"""Simulates three instances of one application, each with its own disk, that share one backup repository.

The campaign checks that no write is lost after the store has reported it as protected, that is, as
restorable from the repository. The instances run the real neumann/embedded/lifecycle.py in virtual time.

    blocking.py  threads that pause at requests, so that the requests of instances interleave
    instance.py  one run of the real `open` and `close`
    bucket.py    the repository, and what an operator does with it
    checker.py   the invariants, checked against what the store reported to the application
    times.py     restores to random times in the listed restorable windows
    world.py     the steps of the application and the operator
    scenario.py  the episodes that a seed chooses
    faults.py    the bugs that the campaign must find when `--plant` adds them

A seed mixes clean and killed runs, exit handlers, kept and lost volumes, runs without writes, overlaps,
outages, late uploads, wrong clocks, expiring rows, pauses of weeks, rollbacks to an earlier image of a disk,
and an operator's restores and retirements. In every fourth seed, retention is short enough to delete history
files. An upload that arrives after the next instance has started counts as an overlap.

Overlapping instances create conflicting timelines. The operator then runs the `timeline-retire` commands
that neumann prints, singly and in pairs, and each may lose only the writes that it announced. Random times in
the listed windows must restore exactly, unless a conflict, an operator or a wrong clock intervened.
"""
