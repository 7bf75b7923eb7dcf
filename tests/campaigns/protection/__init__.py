"""Protection in a seeded simulation: whole nodes in virtual time (tests/campaigns/sim), and a repository in
memory.

Honest: SAFE always comes with a window that includes every write acknowledged 5 s earlier, and a restore from
the repository alone reaches that window and gives the model's rows. The only exception is outside damage that
no probe or check could have seen yet.

Live: once faults stop, the cluster returns to SAFE. An operator acts only on a printed remedy.

Patient: on a slow link, a node does not keep repeating a transfer that makes progress (`link.py`).

`lasting.py` adds damage that stays, and judges everything that the repository lists: see `properties.py`.
"""
