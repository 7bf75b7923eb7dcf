"""Root follows no link in a repository, unless the owner of the link could write to its target too.

The repository belongs to the service's user, USER, who has no account. `Months` gives it three daily backups.
"""

import os
import pwd
import shutil
import struct
import subprocess

import pytest

from neumann import Repository
from neumann.backends.keys import create_key_file
from neumann.errors import RefusedByState
from tests.support.cli import contents_of
from tests.support.cluster import Cluster
from tests.support.months import Months
from tests.support.polling import wait_until
from tests.support.repositories import created

pytestmark = [pytest.mark.integration, pytest.mark.skipif(os.geteuid() != 0, reason="the rule is for root")]

USER = GROUP = 4242
EXPIRE = "expire", "--confirm", "--keep-days", 1, "--keep-weekly-days", 1


@pytest.fixture
def repo(tmp_path):
    months = Months(tmp_path)
    months.pass_days(3)
    subprocess.run(["chown", "-R", f"{USER}:{GROUP}", months.path], check=True)
    return months.path


@pytest.fixture
def private(tmp_path):
    """A directory of root's, with files whose names a repository uses too."""
    directory = tmp_path / "private"
    directory.mkdir(0o755)
    for name in ("headers.json", "inventory.json", "manifest", "a" * 64 + ".table"):
        (directory / name).write_text("root's own")
    return directory


def link(path, target, owner=USER, group=GROUP):
    shutil.rmtree(path, ignore_errors=True)
    path.parent.mkdir(exist_ok=True)
    path.symlink_to(target)
    os.lchown(path, owner, group)


def oldest_id(repo):
    return Repository(repo).list().backups[-1].id


@pytest.mark.parametrize("folder", ["wal", "snapshots", "tables", "records", "records/log", "records/pin"])
def test_deleting_commands_refuse_a_link_to_roots_files(admin, repo, private, folder):
    """Bug: root's `expire` deleted and overwrote files in the directory that the link led to."""
    backup_id = oldest_id(repo)
    link(repo / folder, private)
    before = contents_of(private)

    for command in (EXPIRE, ("backup-delete", backup_id, "--force")):
        assert admin(*command, "--repo", repo).code == RefusedByState.exit_code

    assert contents_of(private) == before


def test_the_library_refuses_such_a_link_too(repo, private):
    """Bug: only the commands checked, so `Repository.expire` overwrote root's files."""
    backup_id = oldest_id(repo)
    link(repo / "records/log", private)
    before = contents_of(private)

    with pytest.raises(RefusedByState):
        Repository(repo).expire(confirm=True, keep_days=1, keep_weekly_days=1)
    with pytest.raises(RefusedByState):
        Repository(repo).delete(backup_id, force=True)

    assert contents_of(private) == before


def test_the_link_may_be_hidden_behind_one_of_roots(admin, repo, private):
    link(repo / "hop", "../private")
    link(repo / "tables", "hop", owner=0)

    assert admin(*EXPIRE, "--repo", repo).code == RefusedByState.exit_code


def test_the_repository_itself_may_be_the_link(admin, repo, tmp_path):
    link(tmp_path / "alias", shutil.copytree(repo, tmp_path / "of root"))

    assert admin(*EXPIRE, "--repo", tmp_path / "alias").code == RefusedByState.exit_code


def test_an_encrypted_repository_is_checked_too(admin, repo, private, tmp_path):
    key, sealed = tmp_path / "key", tmp_path / "sealed"
    create_key_file(str(key))
    sealed.mkdir()
    assert admin("backup-copy", sealed, "--repo", repo, "--target-key-file", key).code == 0
    link(sealed / "encrypted/tables", private)

    assert admin(*EXPIRE, "--repo", sealed, "--encryption-key-file", key).code == RefusedByState.exit_code


def test_other_commands_refuse_too_and_the_remedy_ends_the_refusal(admin, repo, private, tmp_path):
    """Bug: they only warned, and then replaced root's files with their records."""
    commands = [
        ("verify",),
        ("backup-list",),
        ("backup-pin", oldest_id(repo)),
        ("backup-copy", tmp_path / "copy"),
        ("repo-create",),
    ]
    (tmp_path / "copy").mkdir()
    link(repo / "records/log", private)
    before = contents_of(private)

    for command in commands:
        refused = admin(*command, "--repo", repo)
        assert refused.code == RefusedByState.exit_code, command
    with pytest.raises(RefusedByState):
        Repository(repo).verify()
    assert contents_of(private) == before

    subprocess.run(refused.err[refused.err.index("chown") :], shell=True, check=True)
    assert admin("backup-list", "--repo", repo).code == 0


def test_nothing_is_created_behind_such_a_link(admin, repo, private, tmp_path):
    [history] = repo.glob("wal/*.history")
    alias = tmp_path / "alias"
    link(alias, private)
    before = sorted(private.iterdir())

    assert admin("repo-create", "--repo", alias / "new").code == RefusedByState.exit_code
    assert admin("wal-push", history, alias / "wal", "--create").code == RefusedByState.exit_code

    assert sorted(private.iterdir()) == before


@pytest.mark.parametrize("folder", ["wal", "records"])
def test_a_node_of_root_writes_through_such_a_link_only_once_it_is_trusted(tmp_path, folder):
    """Bug: it reported the link, but still uploaded its log and its claim through it."""
    repo, of_root = tmp_path / "protect", tmp_path / "of root"
    of_root.mkdir(0o755)
    created(repo)
    link(repo / folder, of_root)

    with Cluster(tmp_path, ["n1"], {"backup": {"protect": str(repo)}}) as cluster:
        cluster.start("--bootstrap")
        cluster.wait_for(lambda status: "chown -h" in str(status), "it reports the link")
        cluster["n1"].admin("archive-flush", "--timeout", "1")
        assert not contents_of(of_root)

        os.lchown(repo / folder, 0, 0)
        wait_until(lambda: contents_of(of_root), "the node uses the repository")


def test_a_restore_follows_the_link_to_the_users_second_disk(repo, tmp_path):
    link(repo / "wal", (repo / "wal").rename(tmp_path / "second disk"))

    Repository(repo).restore(tmp_path / "restored", until="latest", as_new_cluster=True)

    assert (tmp_path / "restored/raft").is_dir()


def test_a_link_to_a_read_only_mount_is_followed(admin, repo, tmp_path):
    snapshot = tmp_path / "snapshot"
    snapshot.mkdir()
    link(tmp_path / "alias", snapshot, owner=USER + 1)

    if subprocess.run(["mount", "--bind", "-o", "ro", repo, snapshot], check=False).returncode:
        pytest.skip("this machine allows no mounts")
    try:
        assert admin("backup-list", "--repo", tmp_path / "alias").code == 0
    finally:
        subprocess.run(["umount", snapshot], check=True)


def test_a_link_in_place_of_a_backup_is_not_followed(admin, repo, private):
    backup_id = oldest_id(repo)
    link(repo / "snapshots" / backup_id, private)
    before = contents_of(private)

    assert admin(*EXPIRE, "--repo", repo).code == 0
    admin("backup-delete", backup_id, "--force", "--repo", repo)

    assert contents_of(private) == before


def grant_by_acl(directory):
    """Let USER write to the directory, as `setfacl -m u:USER:rwx` does."""
    version, nobody = 2, 0xFFFFFFFF
    # Each entry has a tag, permissions and an id. The tags are owner, named user, group, mask and others.
    entries = (0x01, 7, nobody), (0x02, 7, USER), (0x04, 5, nobody), (0x10, 7, nobody), (0x20, 5, nobody)
    acl = struct.pack("<I", version) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
    os.setxattr(directory, "system.posix_acl_access", acl)


@pytest.mark.parametrize("right", ["owner", "group", "group of its account", "anyone", "ACL", "root's link"])
def test_a_target_that_the_links_owner_can_write_to_is_accepted(admin, repo, tmp_path, right):
    target = shutil.copytree(repo / "wal", tmp_path / "second disk")
    target.chmod(0o755)
    link(repo / "wal", target)

    if right == "owner":
        os.chown(target, USER, 0)
    elif right == "group":
        os.chown(target, 0, GROUP)
        target.chmod(0o775)
    elif right == "group of its account":
        account = pwd.getpwnam("nobody")
        os.lchown(repo / "wal", account.pw_uid, GROUP)
        os.chown(target, 0, account.pw_gid)
        target.chmod(0o775)
    elif right == "anyone":
        target.chmod(0o777)
    elif right == "ACL":
        grant_by_acl(target)
    else:
        os.lchown(repo / "wal", 0, 0)

    ended = admin(*EXPIRE, "--repo", repo)

    assert ended.code == 0
    assert ended.err == ""
