"""The invariants of a simulated run, one in each file. A broken one raises `Violation`, which fails the seed.

tests/sim/world.py and the simulated clients call the checkers, and the crash and transactions campaigns reuse
some. R1 to R16 are the rules of docs/internals/architecture.md.

election.py      each term has at most one leader
log_matching.py  an (index, term) identifies the same frame and checksum chain on every node
matches.py       a leader's match index for a member never falls, unless that member restarts
committed.py     committed entries are permanent and equal everywhere; a commit index never falls
promises.py      terms, votes and acknowledged frames survive crashes
clients.py       acknowledged writes are durable, refused writes are not applied, reads are linearizable
sessions.py      a command of a session is applied once, and its retries get the same response
watching.py      a watcher gets each change once and in order
expiry.py        nothing expires early; the holders of a lock write in the order in which they acquired it
segments.py      R4: sealed segments are byte-identical
layout.py        R5: replicas have the same table files at a snapshot marker
archive.py       R6: the archive has only committed entries, and no gap
timelines.py     a timeline that a restore has superseded takes no writes
replicas.py      at the end, each replica has the rows that result from the log
"""
