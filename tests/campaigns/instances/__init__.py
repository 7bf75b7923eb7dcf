"""Simulates three instances of one application, each with its own disk, that share one backup repository.

The campaign checks that no write is lost after the store has reported it as protected, that is, as
restorable from the repository. The instances run the real neumann/embedded/lifecycle.py in virtual time.

    blocking.py  threads that pause at requests, so that the requests of instances interleave
    instance.py  one run of the real `open` and `close`
    bucket.py    the repository, and what an operator does with it
    checker.py   the invariants, checked against what the store reported to the application
    writers.py   the invariant that only one instance with a working link acknowledges writes
    times.py     restores to random times in the listed restorable windows
    world.py     the steps of the application and the operator
    scenario.py  the episodes that a seed chooses
    faults.py    the bugs that the campaign must find when `--plant` adds them

A seed mixes clean and killed runs, exit handlers, kept and lost volumes, runs without writes, overlaps,
newcomers beside an instance that is cut off, outages, late uploads, wrong clocks, expiring rows, pauses of
weeks, rollbacks to an earlier image of a disk, and an operator's restores and retirements. In every fourth
seed, retention is short enough to delete history files. An upload that arrives after the next instance has
started counts as an overlap.

A start waits for the running instance, but replaces one that is cut off. That creates conflicting timelines.
The operator then runs the `timeline-retire` commands that neumann prints, singly and in pairs, and each may
lose only the writes that it announced. Random times in the listed windows must restore exactly, unless a
conflict, an operator or a wrong clock intervened.
"""
