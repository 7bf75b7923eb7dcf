"""After a crash of all nodes, a single restarted node still guards the repository and advises the operator.

It has no quorum and no leader, so it knows only what is on its own disk. `Cluster` runs three real servers.
"""

import pytest

import neumann
from neumann.errors import ArchiveGap, RefusedByState
from tests.support.cli import run_admin
from tests.support.cluster import Cluster
from tests.support.histories import segment_files
from tests.support.polling import wait_until

pytestmark = pytest.mark.integration


def restart_alone(cluster, survivor):
    """Kill all nodes, start `survivor` again, and return the names of its metrics."""
    for member in cluster.running():
        member.kill()
    survivor.start()
    wait_until(lambda: "cluster_id" in survivor.status(), "the node has opened its log")
    return {line.split()[0] for line in survivor.request("GET", "/metrics").body.splitlines()}


@pytest.mark.costly("data loss")
def test_a_survivor_guards_the_repository_and_reports_no_lag_of_zero(tmp_path, monkeypatch):
    repo = tmp_path / "repo"
    (repo / "wal").mkdir(parents=True)
    sections = {"wal": {"archive_command": f"cp %p {repo}/wal/%f"}, "backup": {"repo": f"{repo}/"}}
    with Cluster(tmp_path, sections=sections) as cluster:
        cluster.start("--bootstrap")
        cluster.wait_voters(3)
        survivor = cluster.leader()

        def exit_code_of(*words):
            return run_admin(words, survivor.environ, monkeypatch).code

        # After a backup, one row is archived and another is not.
        assert exit_code_of("backup") == 0
        earlier_segments = set(segment_files(f"{repo}/wal"))
        survivor.must_request("PUT", "/kv/t/k", "archived")
        survivor.must_request("POST", "/admin/archive/flush")
        survivor.must_request("POST", "/admin/snapshot")
        survivor.must_request("PUT", "/kv/t/k", "only on the nodes")

        # The survivor cannot know the lag of the archive, so it reports none.
        metrics = restart_alone(cluster, survivor)
        assert metrics
        assert not any(name.startswith("neumann_archive_lag") for name in metrics)

        # Its own timeline cannot be retired.
        assert exit_code_of("timeline-retire", survivor.status()["timeline"]) == RefusedByState.exit_code

        # It knows how far the log was archived, so the commands notice that the newest segments are gone.
        for segment in set(segment_files(f"{repo}/wal")) - earlier_segments:
            segment.unlink()
        preview = "restore", "--until", "latest", "--dry-run", "--data-dir", tmp_path / "new"
        assert exit_code_of(*preview) == ArchiveGap.exit_code
        (tmp_path / "link").symlink_to(repo)
        assert exit_code_of("verify", "--repo", tmp_path / "link") == ArchiveGap.exit_code

    assert neumann.Repository(repo).verify("quick").known_losses


@pytest.mark.release("procedures")
def test_a_node_that_does_not_archive_keeps_the_gauge_whose_absence_is_an_alert(tmp_path):
    with Cluster(tmp_path) as cluster:
        cluster.start("--bootstrap")
        cluster.wait_voters(3)
        assert "neumann_archive_lag_seconds" in restart_alone(cluster, cluster.leader())


@pytest.mark.release("procedures")
def test_status_prints_one_recovery_step_to_a_line(tmp_path, admin):
    repo = tmp_path / "a; b"  # A split of the remedy's text would cut this name.
    with Cluster(tmp_path, sections={"backup": {"repo": str(repo)}}) as cluster:
        cluster.start("--bootstrap")
        cluster.wait_voters(3)
        survivor = cluster["n1"]
        restart_alone(cluster, survivor)
        wait_until(lambda: "permanently lost" in survivor.status()["remedy"], "it has probed its peers")

        remedy = survivor.status()["remedy"]
        summary = admin("status", "--admin", survivor.admin_url).out
        details = admin("cluster-status", "--admin", survivor.admin_url).out

    # `status` prints the remedy as steps, and `cluster-status` breaks the line only after a command.
    first, *_, condition, stop, restore, start = map(str.strip, summary.partition("remedy:")[2].splitlines())
    assert first.startswith("start n2 at ")
    assert condition == "if n2, n3 are permanently lost:"
    assert stop == "stop n1"
    assert start == "start n1"
    assert restore.startswith(f"on n1: neumann-admin restore --repo '{repo}' ")
    assert f"; {restore};\n" in remedy
    printed = [line.strip() for line in details.partition("remedy:")[2].splitlines()]
    assert printed == remedy.split(";\n")
