"""GET /admin/changes on a real node."""

from __future__ import annotations

import socket
from pathlib import Path
from urllib.parse import urlencode, urlsplit

import pytest

import neumann.sync
from tests.server.browser import Browser
from tests.support.cluster import Cluster, Member

pytestmark = pytest.mark.integration

until = Browser.until


def path_of(**query: object) -> str:
    return f"/admin/changes?{urlencode(query)}"


def files_in(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.fixture(scope="module")
def repo(tmp_path_factory):
    return tmp_path_factory.mktemp("repo")


@pytest.fixture(scope="module")
def member(tmp_path_factory, repo):
    """An idle node without automatic backups, so that nothing else writes to its repository."""
    (repo / "wal").mkdir()
    sections = {"wal": {"archive_command": f"cp %p {repo}/wal/%f"}, "backup": {"repo": str(repo)}}
    with Cluster(tmp_path_factory.mktemp("cluster"), ["n1"], sections) as cluster:
        cluster.start("--bootstrap")
        with neumann.sync.connect(cluster.contact, **cluster.access) as db:
            db.put("orders", "a", {"id": 2**63 - 1, "total": 5, "note": "x" * 5000 + "old", "gone": None})
            db.put("orders", "a", {"id": 2**63 - 2, "total": 5.0, "note": "x" * 5000 + "new"})
            db.put("orders", "b", {1: b"\xff"})
            db.put("orders", "b", {1: b"\x00"})
            db.delete("orders", "b")
        cluster["n1"].must_request("POST", "/admin/archive/flush")
        yield cluster["n1"]


def test_samples_are_exact_and_short_and_nothing_is_written(member, repo):
    index, files = member.status()["commit_index"], files_in(repo)
    summary = member.must_request("GET", path_of(table="orders"))
    assert (member.status()["commit_index"], files_in(repo)) == (index, files)
    assert summary["changes"] == sum(sum(bucket["counts"].values()) for bucket in summary["buckets"]) == 5
    _, fields, _, whole, deleted = (
        {each["field"]: (each["before"], each["after"]) for each in sample["differences"]}
        for sample in summary["samples"]
    )
    assert fields == {
        "gone": ("null", None),
        "id": (str(2**63 - 1), str(2**63 - 2)),
        "note": (f'…{"x" * 20}old"', f'…{"x" * 20}new"'),
        "total": ("5", "5.0"),
    }
    assert list(whole) == [None]
    assert deleted == {None: (whole[None][1], None)}


def test_a_range_after_the_end_of_the_log_says_so(member):
    summary = member.must_request("GET", path_of(table="orders", since="0 seconds ago"))
    assert summary["changes"] == 0
    assert summary["notes"]


@pytest.mark.parametrize(
    ("query", "code"),
    [
        ({"writer": "mistyped"}, "bad_input"),
        ({"field": "total"}, "bad_input"),
        ({"table": "locks"}, "bad_input"),
        ({"table": "orders", "since": "2024-01-15T10:30:00"}, "bad_input"),
        ({"table": "orders", "since": "2024-01-15T10:30:00Z"}, "beyond_archive"),
    ],
)
def test_refusals(member, query, code):
    assert member.request("GET", path_of(**query)).body["code"] == code


def send_request(member: Member) -> socket.socket:
    address = urlsplit(member.admin_url)
    connection = socket.create_connection((address.hostname, address.port))
    connection.sendall(f"GET {path_of(table='t')} HTTP/1.1\r\nHost: {address.netloc}\r\n\r\n".encode())
    return connection


def test_one_helper_works_at_a_time_and_ends_with_its_caller_or_its_node(tmp_path, monkeypatch):
    started, scratch = tmp_path / "started", tmp_path / "scratch"
    started.touch()
    scratch.mkdir()
    monkeypatch.setenv("TMPDIR", str(scratch))
    # This ssh never responds. It leaves a scratch file, and records the process that started it.
    ssh = f"touch $TMPDIR/download; echo $PPID >>{started}; cat >/dev/null; exit"
    monkeypatch.setenv("NEUMANN_SSH", f"sh -c '{ssh}' --")

    def helpers() -> list[Path]:
        return [Path("/proc", pid) for pid in dict.fromkeys(started.read_text().split())]

    sections = {"backup": {"repo": "slow:/backups"}}
    with Cluster(tmp_path, ["n1"], sections, is_closed=False) as cluster:
        cluster.start("--bootstrap")
        member = cluster["n1"]
        with send_request(member) as first_caller:
            [first] = until(helpers)
            with send_request(member):
                member.must_request("PUT", "/kv/t/k", 1)
                [first_directory] = scratch.iterdir()
                assert helpers() == [first]
                assert first.exists()
                first_caller.close()
                [second] = until(lambda: helpers()[1:])
                assert not first.exists()
                assert not first_directory.exists()
                assert member.stop() == 0
        assert not second.exists()
        assert not list(scratch.iterdir())


def test_the_helper_of_a_killed_node_removes_its_files_and_exits(tmp_path, monkeypatch):
    scratch, started, ended = tmp_path / "scratch", tmp_path / "started", tmp_path / "ended"
    scratch.mkdir()
    monkeypatch.setenv("TMPDIR", str(scratch))
    # This ssh never responds. Its input ends when the helper exits.
    ssh = f"touch $TMPDIR/download {started}; cat >/dev/null; touch {ended}; exit"
    monkeypatch.setenv("NEUMANN_SSH", f"sh -c '{ssh}' --")
    with Cluster(tmp_path, ["n1"], {"backup": {"repo": "slow:/backups"}}, is_closed=False) as cluster:
        cluster.start("--bootstrap")
        with send_request(cluster["n1"]):
            until(started.exists)
            cluster["n1"].kill()
            until(ended.exists)
            assert not list(scratch.iterdir())
