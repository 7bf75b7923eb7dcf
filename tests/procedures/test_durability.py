"""A write is acknowledged only after a quorum has synced it (rule R1 of the architecture), as strace sees it.

The test traces the system calls of three real nodes during one put. On at least two of them, fdatasync of the
log must return before the leader begins to send its reply.
"""

import re
import signal
import time
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.support import programs
from tests.support.cluster import Cluster, Member
from tests.support.process import Process

pytestmark = pytest.mark.integration

CALLS = "fdatasync,sendto,sendmsg,writev,write"
LINE = re.compile(
    r"(?P<begin>\d+\.\d+) (?P<call>\w+)\((?P<arguments>.*)\) = (?P<result>-?\d+).* <(?P<took>[\d.]+)>"
)
"""A line of strace's output: the start time, the call with its result, and the duration."""


class Call(NamedTuple):
    """A finished system call. Times are in seconds since 1970, on one clock for all processes."""

    name: str
    arguments: str
    begin: float
    end: float


class Trace:
    """Runs strace on one member until `read` is called. strace writes a file for each thread."""

    def __init__(self, member: Member, directory: Path) -> None:
        assert member.process is not None
        self._prefix = directory / f"strace-{member.id}"
        flags = ["-f", "-ff", "-ttt", "-T", "-y", "-s", "48", "-e", f"trace={CALLS}", "-o", str(self._prefix)]
        self._strace = Process("strace", ["strace", *flags, "-p", str(member.process.pid)], directory / "log")
        self._strace.wait_until(lambda: "attached" in self._strace.log.read_text(), 10, "attached")

    def read(self) -> list[Call]:
        """Stop tracing, and return the calls that succeeded."""
        self._strace.send(signal.SIGINT)
        self._strace.wait(10)
        return self._successful_calls()

    def wait_for_reply(self) -> None:
        """Wait until the trace has an HTTP reply. A client can get it before strace sees the call return."""
        self._strace.wait_until(lambda: _replies(self._successful_calls()), 30, "the reply is traced")

    def _successful_calls(self) -> list[Call]:
        calls = []
        for path in self._prefix.parent.glob(f"{self._prefix.name}.*"):
            for line in path.read_text(errors="replace").splitlines():
                match = LINE.match(line)
                if match is not None and int(match["result"]) >= 0:
                    begin = float(match["begin"])
                    calls.append(Call(match["call"], match["arguments"], begin, begin + float(match["took"])))
        return calls


def _replies(calls: list[Call]) -> list[Call]:
    return [call for call in calls if "HTTP/1.1 200" in call.arguments]


def _log_syncs(calls: list[Call]) -> list[Call]:
    return [call for call in calls if call.name == "fdatasync" and ".wal>" in call.arguments]


def _is_synced_everywhere(status: dict[str, Any]) -> bool:
    """Return whether every member has synced the whole log.

    Only the leader's status can say so: a follower reports the lag of the others as None.
    """
    members = status.get("members", [])
    return bool(members) and all(member["lag_entries"] == 0 for member in members)


@pytest.mark.costly("data loss: it sees the real syncs before a reply")
def test_two_nodes_sync_the_log_before_the_reply(tmp_path: Path) -> None:
    programs.require("strace")
    with Cluster(tmp_path) as cluster:
        cluster.start("--bootstrap")
        cluster.wait_voters(3)
        leader = cluster.leader()
        assert leader.request("PUT", "/kv/t/before", 1).status == 200
        cluster.wait_for(
            _is_synced_everywhere, "that write is on every disk, so no sync of it counts for the next"
        )

        # Trace all members during a second put.
        traces = {}
        for member in cluster.members:
            (tmp_path / f"trace-{member.id}").mkdir()
            traces[member.id] = Trace(member, tmp_path / f"trace-{member.id}")
        request_time = time.time()
        assert leader.request("PUT", "/kv/t/traced", 2).status == 200
        traces[leader.id].wait_for_reply()
        calls = {node_id: trace.read() for node_id, trace in traces.items()}

    replies = _replies(calls[leader.id])
    assert len(replies) == 1
    reply_time = replies[0].begin
    synced = set()
    for node_id, node_calls in calls.items():
        if any(request_time < sync.begin and sync.end < reply_time for sync in _log_syncs(node_calls)):
            synced.add(node_id)
    assert len(synced) >= 2, f"only {synced} had synced the log before the reply"
