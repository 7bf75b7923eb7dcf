"""`backup-create` refuses a repository that has another history's log, or that is no longer mounted.

`Server` and `Cluster` run real node processes, and `run_admin` runs `neumann-admin` in this process.
"""

import shutil

import pytest

from neumann.errors import RefusedByState, WrongHistory
from tests.support.cli import Server, run_admin
from tests.support.cluster import Cluster
from tests.support.months import files_in
from tests.support.repositories import created

pytestmark = pytest.mark.integration


@pytest.mark.costly("data loss")
def test_a_disk_copy_stores_no_backup_next_to_the_log_of_the_original(tmp_path, monkeypatch):
    server = Server(tmp_path / "node")
    repo = tmp_path / "repo"

    def admin(*words):
        return run_admin(words, {"NEUMANN_ADMIN": server.admin_url}, monkeypatch)

    def start_and_write(rows, *flags):
        server.start(*flags)
        for row in range(rows):
            assert admin("put", "t", f"{rows}-{row}", "1").code == 0

    try:
        # Copy the data directory after the first write.
        start_and_write(1, "--bootstrap")
        assert server.stop() == 0
        shutil.copytree(server.data, tmp_path / "copy", symlinks=True)

        # The original continues, and its log reaches the repository.
        start_and_write(2)
        assert admin("archive-flush").code == server.stop() == 0
        shutil.copytree(server.archive, repo / "wal")

        # The disk copy takes its place, and writes other entries at the same indexes.
        shutil.rmtree(server.data)
        (tmp_path / "copy").rename(server.data)
        start_and_write(20)

        before = files_in(repo)
        assert admin("backup-create", "--repo", repo).code == WrongHistory.exit_code
        assert files_in(repo) == before
    finally:
        if server.is_running():
            server.stop()


def test_an_empty_mount_point_is_written_to_only_after_the_remedy(tmp_path, monkeypatch):
    repo = tmp_path / "repo"
    created(repo)
    sections = {"backup": {"protect": str(repo), "backup_every": 0}}
    with Cluster(tmp_path / "cluster", ids=["n1"], sections=sections) as cluster:
        cluster.start("--bootstrap")
        node = cluster["n1"]

        def admin(*words):  # as on another machine, without the node's configuration
            return run_admin((*words, "--format", "json"), {"NEUMANN_ADMIN": node.admin_url}, monkeypatch)

        cluster.wait_for(lambda status: status["archive"]["on"], "archiving")
        node.must_request("PUT", "/kv/t/k", 1)
        assert admin("backup-create", "--repo", repo).code == 0

        # An unmounted volume leaves an empty directory.
        repo.rename(tmp_path / "unmounted")
        repo.mkdir()

        refused = admin("backup-create", "--repo", repo)
        assert refused.code == RefusedByState.exit_code
        assert not (repo / "snapshots").exists()
        assert f"backup --init --repo {repo}" in refused.err

        # The command in the error starts a new repository there.
        assert admin("backup-create", "--init", "--repo", repo).code == 0
        assert admin("drill", "--repo", repo).code == 0
