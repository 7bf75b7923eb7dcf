"""Writes log entries directly into a repository, without a node. Tests get it as the fixture `log`.

A client writes within a session, and may record the name of its program for that session. `history` and
`revert` show and select changes by that name.
"""

import time

import neumann
from neumann.client.rows import batch_of
from neumann.env.disk import RealDisk
from neumann.format import command
from neumann.format.frame import Kind
from neumann.format.naming import ProgramRun, encode_naming
from tests.support.histories import SECOND, Cluster


class Log:
    """The log of one cluster, whose archive is in the repository at `location`. It begins two hours ago."""

    def __init__(self, root):
        self.location = root / "repo"
        self.cluster = Cluster.fresh(RealDisk(), str(root), 1, f"{self.location}/wal")
        self.cluster.now_ns = time.time_ns() - 7200 * SECOND
        self.serial = 0

    def append(self, entry):
        """Write one encoded entry, and return its index."""
        return self.cluster.write(Kind.DATA, [entry]).last

    def open(self, name=None, run=None):
        """Open a session, and return its number, which is the index of its first entry.

        `name` is the name of the program. `run` is an earlier session of the same run of that program.
        """
        session = self.append(command.encode_open())
        if name:
            self.append(encode_naming(session, ProgramRun(name, run or session)))
        return session

    def write(self, session, *operations):
        """Write the operations as one batch, and return its index. The session 0 stands for no session."""
        self.serial += 1
        entry = command.encode(batch_of(operations))
        return self.append(command.with_session(entry, session, self.serial) if session else entry)

    def repo(self):
        """Archive the entries written so far, and return the repository."""
        self.cluster.seal()
        return neumann.Repository(self.location)
