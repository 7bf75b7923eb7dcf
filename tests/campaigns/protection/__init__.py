"""Protection in a seeded simulation: whole nodes in virtual time (tests/sim), and a repository in
memory.

Honest: SAFE always comes with a window that includes every write acknowledged 5 s earlier, and a restore from
the repository alone reaches that window and gives the model's rows. The only exception is outside damage that
no probe or check could have seen yet.

Live: once faults stop, the cluster returns to SAFE. An operator acts only on a printed remedy.

Patient: on a slow link, a node does not keep repeating a transfer that makes progress (`link.py`).

`lasting.py` adds damage that stays, and judges everything that the repository lists: see `properties.py`.
`mounts.py` adds the traits of a NAS: names that Windows forbids are refused, and other programs leave files.

The ordinary faults are failing requests, slow links, lost and corrupt objects, leader changes, restores,
second writers and jumps of months. `--lasting` adds flipped bits, bad sectors, zeroed seals, the loss of a
timeline's newest or whole log, a backup of which only one of two corrupt files can be repaired, a full disk,
wrong reads, copies and pauses. It also starts from copies that lack random files or were cut short in name
order (`partial_copies.py`).
"""
