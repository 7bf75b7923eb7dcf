"""GET /admin/changes, which summarizes the changes of rows in the WAL archive, on a real node process.

The node computes each summary in a child process, the *helper*, which reads the repository. The last two
tests make the helper hang on a fake `ssh`, and check when it ends.
"""

import socket
from pathlib import Path
from urllib.parse import urlencode, urlsplit

import pytest

import neumann.sync
from tests.server.browser import Browser
from tests.support.cluster import Cluster, Member

pytestmark = pytest.mark.integration

until = Browser.until


def changes_path(**query: object) -> str:
    return f"/admin/changes?{urlencode(query)}"


def files_in(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def differences_by_field(sample):
    """Return (before, after) for each field that one sampled change has modified."""
    return {entry["field"]: (entry["before"], entry["after"]) for entry in sample["differences"]}


@pytest.fixture(scope="module")
def repo(tmp_path_factory):
    return tmp_path_factory.mktemp("repo")


@pytest.fixture(scope="module")
def member(tmp_path_factory, repo):
    """An idle node with five archived changes in "orders".

    It takes no automatic backups, so that nothing else writes to its repository.
    """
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
    index_before = member.status()["commit_index"]
    files_before = files_in(repo)

    summary = member.must_request("GET", changes_path(table="orders"))

    assert member.status()["commit_index"] == index_before
    assert files_in(repo) == files_before
    assert summary["changes"] == 5
    assert sum(sum(bucket["counts"].values()) for bucket in summary["buckets"]) == 5

    # Row "a" is compared field by field. Large integers stay exact, and a long text is cut.
    _, update_of_a, _, update_of_b, delete_of_b = map(differences_by_field, summary["samples"])
    assert update_of_a == {
        "gone": ("null", None),
        "id": (str(2**63 - 1), str(2**63 - 2)),
        "note": (f'…{"x" * 20}old"', f'…{"x" * 20}new"'),
        "total": ("5", "5.0"),
    }

    # Row "b" has no named fields, so its whole value is shown under the field None.
    assert list(update_of_b) == [None]
    _, last_value = update_of_b[None]
    assert delete_of_b == {None: (last_value, None)}


def test_a_range_after_the_end_of_the_log_says_so(member):
    summary = member.must_request("GET", changes_path(table="orders", since="0 seconds ago"))
    assert summary["changes"] == 0
    assert summary["notes"]


@pytest.mark.parametrize(
    ("query", "code"),
    [
        pytest.param({"writer": "mistyped"}, "bad_input", id="unknown writer"),
        pytest.param({"field": "total"}, "bad_input", id="field without a table"),
        pytest.param({"table": "locks"}, "bad_input", id="internal table"),
        pytest.param(
            {"table": "orders", "since": "2024-01-15T10:30:00"}, "bad_input", id="time without a zone"
        ),
        pytest.param(
            {"table": "orders", "since": "2024-01-15T10:30:00Z"},
            "beyond_archive",
            id="time outside the archive",
        ),
    ],
)
def test_refusals(member, query, code):
    assert member.request("GET", changes_path(**query)).body["code"] == code


def send_request(member: Member) -> socket.socket:
    """Request a summary without reading the response. Closing the returned socket abandons the request."""
    address = urlsplit(member.admin_url)
    connection = socket.create_connection((address.hostname, address.port))
    connection.sendall(f"GET {changes_path(table='t')} HTTP/1.1\r\nHost: {address.netloc}\r\n\r\n".encode())
    return connection


@pytest.mark.release("procedures")
def test_one_helper_works_at_a_time_and_ends_with_its_caller_or_its_node(tmp_path, monkeypatch):
    started, scratch = tmp_path / "started", tmp_path / "scratch"
    started.touch()
    scratch.mkdir()
    monkeypatch.setenv("TMPDIR", str(scratch))

    # This ssh never responds. It leaves a scratch file, and records the process that started it.
    ssh = f"touch $TMPDIR/download; echo $PPID >>{started}; cat >/dev/null; exit"
    monkeypatch.setenv("NEUMANN_SSH", f"sh -c '{ssh}' --")

    def helpers() -> list[Path]:
        """Return the /proc directory of each helper that has run ssh, oldest first."""
        return [Path("/proc", pid) for pid in dict.fromkeys(started.read_text().split())]

    sections = {"backup": {"repo": "slow:/backups"}}
    with Cluster(tmp_path, ["n1"], sections, is_closed=False) as cluster:
        cluster.start("--bootstrap")
        member = cluster["n1"]
        with send_request(member) as first_caller:
            [first] = until(helpers)
            with send_request(member):
                # The second request waits for the first helper, and the node still takes writes.
                member.must_request("PUT", "/kv/t/k", 1)
                [first_directory] = scratch.iterdir()
                assert helpers() == [first]
                assert first.exists()

                # When its caller leaves, the first helper ends and removes its files. The second one starts.
                first_caller.close()
                [second] = until(lambda: helpers()[1:])
                assert not first.exists()
                assert not first_directory.exists()

                # Stopping the node ends the second helper.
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
