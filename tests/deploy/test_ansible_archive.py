"""The checks of the backups with which the Ansible playbook ends, run against a real node.

`archive` is deploy/ansible/module_utils/neumann_archive.py, whose checks raise CheckFailed. The campaign
`hosts` runs them as the service's user.
"""

import runpy
from subprocess import CompletedProcess
from types import SimpleNamespace

import pytest

from neumann.errors import Corrupt, NotFound, Unavailable
from tests.deploy import DEPLOY
from tests.support.cli import run_admin
from tests.support.cluster import Cluster
from tests.support.repositories import created

pytestmark = pytest.mark.integration

archive = SimpleNamespace(**runpy.run_path(str(DEPLOY / "ansible/module_utils/neumann_archive.py")))


def admin_of(node):
    """Return a function that runs neumann-admin on this node, in the form that the checks expect."""
    return lambda *words: CompletedProcess(words, *run_admin(words, node.environ, pytest.MonkeyPatch()))


@pytest.mark.release("procedures")
def test_a_missing_mount_fails_the_check_but_a_corrupt_backup_does_not(tmp_path):
    repository, mount_point = tmp_path / "repository", tmp_path / "mnt"
    created(repository)
    mount_point.mkdir()

    # Take a backup, stop the node, and corrupt the backup.
    with Cluster(tmp_path, ("n1",), {"backup": {"protect": str(repository)}}) as cluster:
        cluster.start("--bootstrap")
        cluster.wait_for(lambda _: any(repository.glob("records/backup/*.json")), "the first backup")
        admin = admin_of(cluster["n1"])
        cluster_id = cluster["n1"].status(timeout_s=60)["cluster_id"]
    for manifest in repository.glob("snapshots/*/manifest"):
        manifest.unlink()
        manifest.write_bytes(b"corrupt")
    assert admin("backup-list").returncode == Corrupt.exit_code

    # The check passes, because the repository is readable and has files of this cluster.
    archive.read_repository(admin, str(repository), cluster_id)

    with pytest.raises(archive.CheckFailed):
        archive.read_repository(admin, str(repository), "another cluster")

    # An empty directory is what a missing mount looks like.
    with pytest.raises(archive.CheckFailed) as raised:
        archive.read_repository(admin, str(mount_point), cluster_id)
    assert raised.value.code == NotFound.exit_code
    assert not list(mount_point.iterdir())


def test_a_hanging_command_fails_the_check_but_a_backlog_does_not(tmp_path):
    permit, unblocked = tmp_path / "permit", tmp_path / "unblocked"
    # The command hangs on each segment until it can consume the file `permit`, or `unblocked` exists.
    command = f"case %f in *.wal) until test -e {unblocked} || rm {permit}; do sleep 0.05; done; esac"
    with Cluster(tmp_path, ("n1",), {"wal": {"archive_command": command}}) as cluster:
        cluster.start("--bootstrap")
        node = cluster["n1"]
        admin = admin_of(node)
        cluster.wait_for(lambda status: status["archive"]["on"], "archiving")

        def archive_one_file_per_flush(*arguments):
            """Run a command. Each flush must time out, and then lets the archive advance by one segment."""
            result = admin(*arguments)
            if arguments[0] == "archive-flush":
                assert result.returncode == Unavailable.exit_code
                before = node.status(timeout_s=60)["archive"]["through"]
                permit.touch()
                cluster.wait_for(lambda status: status["archive"]["through"] > before, "one more file")
            return result

        try:
            # The archive does not advance at all.
            with pytest.raises(archive.CheckFailed):
                archive.flush(admin, node.status(timeout_s=60), seconds=1)

            # It advances, although too slowly for any single flush.
            start = node.status(timeout_s=60)
            archive.flush(archive_one_file_per_flush, start, seconds=1)
            assert node.status(timeout_s=60)["archive"]["through"] > start["commit_index"]
        finally:
            unblocked.touch()
