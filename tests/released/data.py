"""A cluster whose data a release leaves behind, and the same cluster again, with today's code.

Members' addresses are part of the stored data. So they are the same in each run, on a loopback network that
nothing else uses.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.support.cluster import ONE_LEADER, Cluster, Member, copy, must

HOSTS = {f"n{number}": f"127.78.1.{number}:27878" for number in (1, 2, 3)}
POINT = "half-way"
_BATCH = 50


@contextlib.contextmanager
def cluster(root: Path) -> Iterator[Cluster]:
    """Three members below `root`, with an archive in root/repo/wal. One cluster at a time on a machine."""
    (root / "repo/wal").mkdir(parents=True, exist_ok=True)
    archiving = {"archive_command": f"cp %p {root}/repo/wal/%f", "archive_timeout": 1}
    sections = {
        "wal": archiving | {"segment_bytes_max": "1 MiB"},  # a new segment has its whole size at once
        "snapshot": {"interval_entries": 500, "publish_interval_s": 0},
        **ONE_LEADER,
    }
    with fixed_addresses(), Cluster(root, sections=sections, hosts=HOSTS) as made:
        yield made


@contextlib.contextmanager
def fixed_addresses() -> Iterator[None]:
    """Keep other workers and test runs from using the addresses in stored data at the same time."""
    lock = os.open(tempfile.gettempdir(), os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
    finally:
        os.close(lock)


def write(tarball: Path) -> None:
    """Store rows with this checkout's code. One node is killed, the others stop in order; the restore point
    and the published snapshots lie in the middle of the log."""
    with tempfile.TemporaryDirectory() as directory, cluster(Path(directory)) as running:
        root, (first, second, third) = Path(directory), running.members
        running.start("--bootstrap")
        running.wait_voters(3)
        _fill(running, range(1200))
        expected = {POINT: content(first)}
        first.must_admin("restore-point", POINT)
        first.must_request("POST", "/admin/snapshot")
        copy(first.data / "raft/snapshots", root / "repo/snapshots")
        _fill(running, range(1200, 2000))
        expected["latest"] = content(first)
        first.must_admin("archive-flush")
        third.kill()
        second.stop()
        first.stop()
        (root / "expected.json").write_text(json.dumps(expected, indent=1))
        stored = [*(f"{member.id}/var" for member in running.members), "repo", "expected.json"]
        must(["tar", "-czf", tarball, "--owner=0", "--group=0", "-C", root, *stored])


def _fill(running: Cluster, numbers: range) -> None:
    """Batches through one node, deletes through another, large values under odd names through the third."""
    first, second, third = running.members
    for begin in numbers[::_BATCH]:
        rows = [
            {
                "table": "cities",
                "key": f"city-{n:05}",
                "value": {"n": n, "name": "Zürich ☃", "tags": [n % 7, None, 1.5]},
            }
            for n in range(begin, begin + _BATCH)
        ]
        first.must_request("POST", "/kv", {"ops": [{"put": row} for row in rows]})
    for n in numbers[::9]:
        second.must_request("DELETE", f"/kv/cities/city-{n:05}")
    for n in numbers[::40]:
        third.must_request("PUT", f"/kv/odd%20table/k%2F{n}%20%25", "x" * 3000)


def content(member: Member) -> dict[str, Any]:
    """Number and digest of all rows, the same on every node whatever its files are."""
    said = member.must_request("GET", "/admin/stats")
    return {key: said[key] for key in ("total_entries", "content_digest")}
