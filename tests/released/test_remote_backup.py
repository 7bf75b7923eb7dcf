"""`backup` without a repository during an upgrade. The last release neither names nor reports a backup."""

import pytest

import neumann
from neumann.errors import BadInput, RefusedByState
from tests.support.cli import run_admin
from tests.support.cluster import Cluster
from tests.support.releases import check_out
from tests.support.repositories import created

pytestmark = [pytest.mark.integration, pytest.mark.release("upgrades")]


def test_no_backup_is_reported_until_the_leader_is_upgraded(tmp_path, tmp_path_factory, monkeypatch):
    release = check_out(tmp_path_factory.mktemp("old"), "0.16.0")
    backups = created(tmp_path / "backups")

    def at(member, *words):
        return run_admin((*words, "--admin", member.admin_url), {}, monkeypatch)

    def lead(member):
        if cluster.leader() is not member:
            assert at(member, "leader-transfer", "--to", member.id).code == 0
        assert at(member, "status", "--wait", "60").code == 0

    with Cluster(tmp_path, sections={"backup": {"protect": str(backups)}}, is_closed=False) as cluster:
        old, new, _ = cluster.members
        cluster.start("--bootstrap", launcher=release.launcher)
        cluster.wait_voters(3)
        new.stop()
        cluster.start()
        cluster.wait_for(lambda status: status["verdict"] == "SAFE", "the upgraded node")

        # The old leader is refused, whether it gets the request directly or from the upgraded node.
        lead(old)
        for member in (old, new):
            ended = at(member, "backup", "--name", "early")
            assert (ended.code, ended.out) == (RefusedByState.exit_code, ""), ended.err
            assert member.request("POST", "/admin/backup").status == 202

        # The old node reports its repository too, which is a path on its machine.
        listed = at(old, "backup-list")
        assert listed.code == BadInput.exit_code
        assert str(backups) in listed.err

        # An upgraded leader takes the backup, and still serves the plain request of an old node.
        lead(new)
        assert at(new, "backup", "--name", "late").code == 0
        assert old.request("POST", "/admin/backup").status == 202

    assert {backup.name for backup in neumann.Repository(backups).list().backups} - {""} == {"late"}
