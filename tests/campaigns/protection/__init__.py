"""Simulates a cluster with `[backup] protect` under random faults, and checks its verdict and its restores.

Whole nodes run in virtual time (tests/sim), with a repository in memory. Each seed checks three invariants:

Honest: The verdict SAFE always comes with a restorable window that includes every write acknowledged 5 s
earlier. A restore from the repository alone reaches that window, and gives the rows of the model. The only
exception is outside damage that no probe or check could have seen yet.

Live: Once the faults stop, the cluster returns to SAFE. An operator acts only on a printed remedy.

Patient: On a slow link, a node does not keep repeating a transfer that makes progress (link.py).

The ordinary faults (scenario.py) are failing requests, slow links, lost and corrupt objects, leader changes,
restores, second writers and clock jumps of months. mounts.py adds the traits of a NAS: names that Windows
forbids are refused, and other programs leave files.

`--lasting` (lasting.py) adds damage that stays, and checks everything that the repository lists as restorable
(properties.py). Its faults are flipped bits, bad sectors, zeroed seals, the loss of a timeline's newest or
whole log, a backup of which only one of two corrupt files can be repaired, a full disk, wrong reads, copies
and pauses. It also starts from copies that lack random files or were cut short in name order
(partial_copies.py).
"""
