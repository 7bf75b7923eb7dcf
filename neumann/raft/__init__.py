"""Implements Raft consensus as a state machine without I/O.

`Raft`, the *core*, is one node's part. It has no clock, disk, socket or thread. It replicates *frames*, which
are runs of log entries of one term. "Thesis" in this package means Ongaro's dissertation, and R1, R2, ... are
the rules in docs/internals/architecture.md.

A *driver*, such as a replica, does the I/O. It passes inputs to the core from one thread, calls `ready()`,
and carries out the returned Ready in the order of its fields. Each output is returned exactly once, so there
is no "advance" call. This is a complete driver:

    def pump(core):                                       # after every input, or batch of inputs
        while (ready := core.ready()) is not None:
            if ready.vote: disk.write_vote(*ready.vote)                        # into both slots
            if ready.truncate_after is not None: disk.truncate_after(ready.truncate_after)
            disk.append(ready.frames)                     # written; one sync may cover many Readys
            for node_id, message in ready.messages:       # an Append names frames by index
                network.send(node_id, disk.attach_frames(message))
            replica.handle_ready(core, ready)                # apply, serve reads, fetch, propose a NOOP
            disk.after_sync(done, core, ready)            # called in the order of the Readys

    def done(core, ready):                                # the vote and the frames of `ready` are durable
        for node_id, message in ready.messages_after_sync: network.send(node_id, message)
        if ready.vote: core.vote_persisted(*ready.vote)   # may reply at once, after the replies above
        if ready.frames: core.persisted(*ready.frames[-1].header.end[:2], ready.truncations)
        pump(core)

(tests/raft/test_contract.py runs a cluster on exactly these lines.)

Rules for the driver, about storage:

* The `messages_after_sync` of a Ready wait until its own vote and frames, and those of all earlier Readys,
  are durable. If nothing is outstanding, send them at once. Send them before you tell the core that the vote
  and the frames are durable, so that replies keep their order. `messages` wait for nothing.
* If one sync covers many Readys, you may call `persisted` once, with the last frame and the `truncations` of
  the last Ready.
* A failed sync is final: stop calling the core (R9). So is divergence: once `diverged` is set, the core does
  nothing.
* Apply entries up to `commit_index`, and report that with `applied`. Serve a read once its index is applied.

About time and messages:

* Call `tick` every `tick_ms`, and `ready` after it. Drop the ticks that a stall missed; do not make up for
  them. Leave out the next tick if `skip_tick`, which is optional, returns True.
* Call `leader_is_sending` while much data from the leader arrives, or a slow link causes elections.
* Call `leader_lost` if the leader's process is gone, to save the election timeout. It is optional.
* Pass each message to `step` with the *incarnation* of its sender: the id of its data directory (storage id)
  and its start number. Votes and acknowledgements count only if the configuration names that storage id. If
  it does not, pass the message on only if the sender's storage is to replace the named one.

About leading:

* A leader may `propose` while its `transferring` is empty. A new leader proposes the NOOP of its term first;
  nothing of an earlier term is committed before it. While `configuration_pending` is true, propose no
  CONFIGURATION frame. A frame, once created, is never taken back: if its write fails, call `step_down` (R15).
* While `commits_alone`, a leader may instead make a data frame durable first, and then call `commit_alone`.
* With `config.holds_back`, call `send_held` a few milliseconds after `holds_frames` became true.
* A leader offers the snapshot of the last `snapshot_published`, or else one at the log's base.

The modules:

    core.py         inputs and role changes
    ready.py        the output
    config.py       settings and the initial state
    state.py        the state that all roles share
    election.py     timers and votes
    replication.py  the leader's half of replication
    follower.py     the follower's half
    progress.py     the leader's view of one other member
    holdback.py     batching for slower members
    reads.py        linearizable reads (ReadIndex)
    log.py          where each frame ends
    membership.py   the configurations in the log
    quorum.py       majorities and promotions
"""

from neumann.raft.config import InitialState, RaftConfig, Random
from neumann.raft.core import Raft
from neumann.raft.log import FrameLog, FrameRange, Run
from neumann.raft.progress import Mode, Progress
from neumann.raft.ready import Ready
from neumann.raft.state import Role

__all__ = [
    "FrameLog",
    "FrameRange",
    "InitialState",
    "Mode",
    "Progress",
    "Raft",
    "RaftConfig",
    "Random",
    "Ready",
    "Role",
    "Run",
]
