"""Tests that the recovery instructions which nodes print really work, if an operator follows them literally.

A "dead end" is a cluster that cannot serve without an operator, after lost, wiped or corrupt disks, changed
addresses or interrupted commands. A "remedy" is the line of instructions that such a node prints. The
remedies are run in order, all at once, or much too late. `scripts/campaign advice` runs the scenarios.

    steps.py        parses a remedy into the operator's steps
    simulated.py    random dead ends of whole nodes in the simulation (tests/sim)
    real.py         random dead ends of real servers, with the real neumann-admin
    decoy.py        the default server beside them, which no remedy may reach
    stray.py        simulated and real: a `rejoin` beside a node that has started without `peers`
    fenced.py       simulated and real: a restore without `rejoin` on the other nodes
    rules.py        what no remedy may say
    lone/           a store and its repository, mostly without peers; `scripts/campaign incidents` runs these
"""
