"""Three nodes elect a leader, commit a write, lose the leader to a partition, and repair its log.

python docs/examples/raft.py

This is the consensus code of a real node, `neumann.raft`. It has no clock, disk or socket, so the example
supplies them: time is a loop, a disk is a list, and the network is a queue. Every run prints the same.
"""

import random
from collections import deque

from neumann.format import frame, special
from neumann.format.ids import NO_CANDIDATE, VOTER, Configuration, Incarnation, LogPoint, Member
from neumann.format.message import Append
from neumann.raft import FrameLog, InitialState, Raft, RaftConfig

# A vote belongs to a node together with its disk, so each node also has the id of its storage.
STORAGE_IDS = {name: name.encode() * 16 for name in "abc"}
MEMBERS = Configuration(tuple(Member(name, storage, "", VOTER) for name, storage in STORAGE_IDS.items()))


class Node:
    """A Raft core, and the driver that does what the core asks for."""

    def __init__(self, name, network):
        self.name = name
        self.network = network
        self.log = []  # A frame can hold many entries. Here it holds one, so log[i] has the index i + 1.
        empty_disk = InitialState(
            term=0,
            voted_for=NO_CANDIDATE,
            log=FrameLog(LogPoint(index=0, term=0, chain=0)),
            configuration=MEMBERS,
            configuration_index=0,
            commit_index=0,
            applied_index=0,
        )
        self.core = Raft(RaftConfig(name, STORAGE_IDS[name]), empty_disk, random.Random(name))

    def propose(self, kind, entry):
        """Append an entry to the leader's log."""
        last = self.core.last
        index = time_ns = last.index + 1  # The time of a frame only has to rise.
        self.core.propose(frame.encode(kind, index, self.core.term, time_ns, last.chain, [entry]))

    def pump(self):
        """Carry out the core's output. A real node does this in `Replica._handle_ready`."""
        while (ready := self.core.ready()) is not None:
            if ready.truncate_after is not None:
                print(f"  {self.name} truncates its log after index {ready.truncate_after}")
                del self.log[ready.truncate_after :]
            self.log += ready.frames
            self.send(ready.messages)

            # A real node syncs the vote and the frames to its disk here. Only then may it promise them.
            self.send(ready.messages_after_sync)
            if ready.vote:
                self.core.vote_persisted(*ready.vote)
            if ready.frames:
                last = ready.frames[-1].header
                self.core.persisted(last.last_index, last.term, ready.truncations)

            # A real node applies the committed entries to its rows here, and responds to their clients.
            self.core.applied(ready.commit_index)
            if self.core.role == "leader" and self.core.last.term < self.core.term:
                # A new leader can commit earlier entries only together with an entry of its own term.
                self.propose(*special.encode(special.Noop()))

    def send(self, messages):
        for receiver, message in messages:
            self.network.append((self.name, receiver, self.with_frames(message)))

    def with_frames(self, message):
        """The core keeps no entries in memory. Its Append names them, and the driver adds their bytes."""
        if isinstance(message, Append):
            return message._replace(frames=tuple(self.log[message.prev_index : message.last_index]))
        return message

    def describe(self):
        entries = []
        for one in self.log:
            is_write = one.header.kind is frame.Kind.DATA
            text = one.body[frame.ARRAY_HEADER_BYTES :].decode() if is_write else "no-op"
            mark = "" if one.header.last_index <= self.core.commit_index else "?"
            entries.append(f"[{one.header.term} {text}]{mark}")
        return f"  {self.name}  {self.core.role:<12}  term {self.core.term}  {' '.join(entries)}"


class Cluster:
    """The nodes, their clock and their network."""

    def __init__(self):
        self.network = deque()
        self.nodes = {name: Node(name, self.network) for name in STORAGE_IDS}
        self.isolated = None

    def run(self, ticks):
        """Let time pass, and then print the logs. An election timeout lasts 50 to 100 ticks."""
        for _ in range(ticks):
            for node in self.nodes.values():
                node.core.tick()
                node.pump()
            self.deliver()
        for node in self.nodes.values():
            print(node.describe())

    def deliver(self):
        while self.network:
            sender, receiver, message = self.network.popleft()
            if self.isolated not in (sender, receiver):
                node = self.nodes[receiver]
                node.core.step(sender, message, Incarnation(STORAGE_IDS[sender], start_number=1))
                node.pump()

    def leader(self):
        (leader,) = (node for node in self.nodes.values() if node.core.role == "leader")
        return leader


def main():
    cluster = Cluster()
    print("An entry is shown as [term content]. With ?, the node does not know it to be committed.")

    print("\n1. The first node whose timeout ends wins the election, and commits a no-op.")
    cluster.run(ticks=110)
    old_leader = cluster.leader()

    print("\n2. A client writes x=1. A quorum stores it, so it is committed.")
    old_leader.propose(frame.Kind.DATA, b"x=1")
    cluster.run(ticks=10)

    print(f"\n3. The network isolates {old_leader.name}. It appends x=2, but cannot commit it.")
    cluster.isolated = old_leader.name
    old_leader.propose(frame.Kind.DATA, b"x=2")
    cluster.run(ticks=10)

    print("\n4. The others elect a new leader. The old one steps down, and asks in vain for pre-votes.")
    cluster.run(ticks=200)

    print("\n5. A client writes x=3. Two of the three nodes are a quorum.")
    cluster.leader().propose(frame.Kind.DATA, b"x=3")
    cluster.run(ticks=10)

    print("\n6. The network heals. The new leader's entries replace x=2, which was never acknowledged.")
    cluster.isolated = None
    cluster.run(ticks=20)


if __name__ == "__main__":
    main()
