"""status and cluster-status use the structured problems, and wait for the verdict that they print."""

import json

import pytest

from neumann.cli import status
from neumann.cli.http_client import Reply
from neumann.format.status import Problem, assess, down
from tests.cli.sole_node import write
from tests.support.histories import segment_files

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(("command", "start"), [("cluster-status", "SAFE"), ("status", "cluster:    SAFE")])
def test_a_wait_includes_the_check_of_the_repository(
    alone, local_admin, tmp_path, monkeypatch, command, start
):
    """Bug: the wait ended at the leader's SAFE, and the check then printed DEGRADED."""
    alone.start("--bootstrap")
    write(local_admin, "a")
    write(local_admin, "b")
    segment = segment_files(str(alone.archive))[0]
    held = segment.rename(tmp_path / "held")
    expired = local_admin(command, "--wait", "0.3", "--format", "json")
    report = json.JSONDecoder().raw_decode(expired.out)[0]
    assert (expired.code, report["verdict"]) == (8, "DEGRADED")
    assert [problem["step"] for problem in report["problems"]] == ["repository"]

    read, results = status._read_repo, []

    def read_then_repair(*arguments):
        results.append(read(*arguments))
        if held.exists():
            held.rename(segment)
        return results[-1]

    monkeypatch.setattr(status, "_read_repo", read_then_repair)
    monkeypatch.setattr(status, "_REPOSITORY_POLL_S", 0.01)
    waited = local_admin(command, "--wait", "30")
    assert waited.code == 0 and waited.out.startswith(start)
    assert [result["is_good"] for result in results] == [False, True]


@pytest.mark.parametrize(
    ("report", "cluster", "cause"),
    [
        (assess([], "spare"), "SAFE, spare", None),
        (assess([Problem("writes", "a; b", "")], "spare"), "DEGRADED, spare", "a; b"),
        (down("a; b", ""), "DOWN", "a; b"),
        ({"verdict": "SAFE", "reason": "spare"}, "SAFE, spare", None),  # as 0.3.0 reports it
        ({"verdict": "DEGRADED", "reason": "a; spare"}, "DEGRADED", "a; spare"),
    ],
)
def test_status_does_not_split_the_reason(admin, monkeypatch, report, cluster, cause):
    reply = Reply(200, {**report, "leader": "n1"}, {})
    monkeypatch.setattr("neumann.cli.http_client.Endpoint.get", lambda self, path: reply)
    rows = dict(row.split(maxsplit=1) for row in admin("status").out.splitlines())
    assert (rows["cluster:"], rows.get("cause:")) == (cluster, cause)
