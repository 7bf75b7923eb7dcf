"""Follows the advice: from each dead end, somebody types what the nodes say, word for word.

    steps.py        what a person does with a line of advice
    simulated.py    thousands of dead ends, on whole nodes in the simulation (tests/sim)
    real.py         some on real servers and the real neumann-admin
    stray.py        in both, a `rejoin` beside a node that has started without `peers`
    fenced.py       in both, a restore without `rejoin` on the other nodes
    rules.py        what no remedy may say

`scripts/campaign advice` runs them.

A dead end comes from lost, wiped or corrupt disks, changed addresses and interrupted commands. The remedies
run in order, all at once, or much too late.
"""
