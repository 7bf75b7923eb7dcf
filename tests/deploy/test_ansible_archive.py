"""The playbook's check of the backups, beside a real node. The campaign `hosts` runs it as the service."""

import runpy
from subprocess import CompletedProcess
from types import SimpleNamespace

import pytest

from tests.deploy import DEPLOY
from tests.support.cluster import Cluster

pytestmark = pytest.mark.integration

archive = SimpleNamespace(**runpy.run_path(str(DEPLOY / "ansible/module_utils/neumann_archive.py")))


def admin_of(node):
    return lambda *arguments: CompletedProcess(arguments, *node.admin(*arguments))


def test_a_missing_mount_fails_the_check_but_a_corrupt_backup_does_not(tmp_path):
    repository, mount_point = tmp_path / "repository", tmp_path / "mnt"
    repository.mkdir()
    mount_point.mkdir()
    with Cluster(tmp_path, ("n1",), {"backup": {"protect": str(repository)}}) as cluster:
        cluster.start("--bootstrap")
        cluster.wait_for(lambda _: any(repository.glob("records/backup/*.json")), "the first backup")
        admin, cluster_id = admin_of(cluster["n1"]), cluster["n1"].status(60)["cluster_id"]
    for manifest in repository.glob("snapshots/*/manifest"):
        manifest.unlink()
        manifest.write_bytes(b"corrupt")
    assert admin("backup-list").returncode == 5
    archive.read_repository(admin, str(repository), cluster_id)

    with pytest.raises(archive.CheckFailed):
        archive.read_repository(admin, str(repository), "another cluster")
    with pytest.raises(archive.CheckFailed) as raised:
        archive.read_repository(admin, str(mount_point), cluster_id)
    assert raised.value.code == 10
    assert not list(mount_point.iterdir())


def test_a_hanging_command_fails_the_check_but_a_backlog_does_not(tmp_path):
    permit, unblocked = tmp_path / "permit", tmp_path / "unblocked"
    command = f"case %f in *.wal) until test -e {unblocked} || rm {permit}; do sleep 0.05; done; esac"
    with Cluster(tmp_path, ("n1",), {"wal": {"archive_command": command}}) as cluster:
        cluster.start("--bootstrap")
        node = cluster["n1"]
        admin = admin_of(node)
        cluster.wait_for(lambda status: status["archive"]["on"], "archiving")

        def archive_one_file_per_flush(*arguments):
            result = admin(*arguments)
            if arguments[0] == "archive-flush":
                assert result.returncode == 8
                before = node.status(60)["archive"]["through"]
                permit.touch()
                cluster.wait_for(lambda status: status["archive"]["through"] > before, "one more file")
            return result

        try:
            with pytest.raises(archive.CheckFailed):
                archive.flush(admin, node.status(60), 1)
            start = node.status(60)
            archive.flush(archive_one_file_per_flush, start, 1)
            assert node.status(60)["archive"]["through"] > start["commit_index"]
        finally:
            unblocked.touch()
