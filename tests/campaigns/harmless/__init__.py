"""Simulates a store without peers that meets only harmless events, none of which may need an operator.

The events are:
    - outages of the repository of up to 20 s, which begin at any request of a start, a run or a stop
    - clean restarts, on the same disk or on an empty one
    - kills at any moment, each followed by a restart on the same disk
    - deployments to another machine, outside an outage
    - readers on another machine that open, read and close the store while it is stopped, outside an outage

No start, write or stop may fail, and no acknowledged write may be lost. Afterwards the store must be SAFE,
and its repository must pass the checks.

    scenario.py  the events that a seed chooses, and the assertions
    outages.py   when the repository fails or hangs

The machines, the instances and the repository are those of the campaign `instances`, which also has the
events that do harm.
"""
