"""Writes a repository whose log has named sessions, without a node."""

import time

import neumann
from neumann.client.rows import batch_of
from neumann.env.disk import RealDisk
from neumann.format import command
from neumann.format.frame import Kind
from neumann.format.naming import Writer, encode_naming
from tests.support.histories import SECOND, Cluster


class Log:
    def __init__(self, root):
        self.location = root / "repo"
        self.cluster = Cluster.fresh(RealDisk(), str(root), 1, f"{self.location}/wal")
        self.cluster.now_ns = time.time_ns() - 7200 * SECOND
        self.serial = 0

    def append(self, raw):
        return self.cluster.write(Kind.DATA, [raw]).last

    def open(self, name=None, run=None):
        session = self.append(command.encode_open())
        if name:
            self.append(encode_naming(session, Writer(name, run or session)))
        return session

    def write(self, session, *operations):
        self.serial += 1
        raw = command.encode(batch_of(operations))
        return self.append(command.with_session(raw, session, self.serial) if session else raw)

    def repo(self):
        self.cluster.seal()
        return neumann.Repository(self.location)
