"""R1 as the kernel sees it: on two nodes, fdatasync of the log returns before the reply to a put is sent."""

from __future__ import annotations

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


class Call(NamedTuple):
    """A finished system call. Times are in seconds since 1970, on one clock for all processes."""

    name: str
    arguments: str
    begin: float
    end: float


class Trace:
    """strace on one member, with a file for each thread, until `read`."""

    def __init__(self, member: Member, directory: Path) -> None:
        assert member.process is not None
        self._prefix = directory / f"strace-{member.id}"
        flags = ["-f", "-ff", "-ttt", "-T", "-y", "-s", "48", "-e", f"trace={CALLS}", "-o", str(self._prefix)]
        self._strace = Process("strace", ["strace", *flags, "-p", str(member.process.pid)], directory / "log")
        self._strace.wait_until(lambda: "attached" in self._strace.log.read_text(), 10, "attached")

    def read(self) -> list[Call]:
        self._strace.send(signal.SIGINT)
        self._strace.wait(10)
        return self._finished()

    def wait_for_reply(self) -> None:
        """A client can have its reply before strace has seen that call return."""
        self._strace.wait_until(lambda: _replies(self._finished()), 30, "the reply is traced")

    def _finished(self) -> list[Call]:
        lines = [
            line
            for path in self._prefix.parent.glob(f"{self._prefix.name}.*")
            for line in path.read_text(errors="replace").splitlines()
        ]
        return [
            Call(match["call"], match["arguments"], begin, begin + float(match["took"]))
            for match in map(LINE.match, lines)
            if match is not None and int(match["result"]) >= 0
            for begin in [float(match["begin"])]
        ]


def _replies(calls: list[Call]) -> list[Call]:
    return [call for call in calls if "HTTP/1.1 200" in call.arguments]


def _is_everywhere(status: dict[str, Any]) -> bool:
    """A member counts what it has synced. A follower does not know that of the others: None."""
    members = status.get("members", [])
    return bool(members) and all(one["lag_entries"] == 0 for one in members)


def test_two_nodes_sync_the_log_before_the_reply(tmp_path: Path) -> None:
    programs.require("strace")
    with Cluster(tmp_path) as cluster:
        cluster.start("--bootstrap")
        cluster.wait_voters(3)
        leader = cluster.leader()
        assert leader.request("PUT", "/kv/t/before", 1).status == 200
        cluster.wait_for(_is_everywhere, "that write is on every disk, so no sync of it counts for the next")
        traces = {}
        for member in cluster.members:
            (tmp_path / f"trace-{member.id}").mkdir()
            traces[member.id] = Trace(member, tmp_path / f"trace-{member.id}")
        requested = time.time()
        assert leader.request("PUT", "/kv/t/traced", 2).status == 200
        traces[leader.id].wait_for_reply()
        calls = {node_id: trace.read() for node_id, trace in traces.items()}

    replies = _replies(calls[leader.id])
    assert len(replies) == 1
    synced = {
        node_id
        for node_id, node_calls in calls.items()
        for call in node_calls
        if call.name == "fdatasync" and ".wal>" in call.arguments
        if requested < call.begin and call.end < replies[0].begin
    }
    assert len(synced) >= 2, f"only {synced} had synced the log before the reply"
