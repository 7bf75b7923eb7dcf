"""A mistake in a follower's backup setup is reported before a failover makes it matter.

Only the leader archives, so a mistake on the follower n3 would otherwise stay unnoticed. A note in the
cluster's status or `archive-check` must report it. After its correction, n3 can lead and fail without the
loss of a row.
"""

import errno
import os
import re
import shutil
import uuid
from contextlib import closing
from typing import NamedTuple

import pytest

from neumann.backends.keys import create_key_file
from neumann.backends.ssh import SshBackend
from tests.support import remotes
from tests.support.cli import run_admin
from tests.support.cluster import BIN, ONE_LEADER, Cluster, run
from tests.support.polling import wait_until
from tests.support.repositories import created

pytestmark = pytest.mark.integration


class Mistake(NamedTuple):
    """A wrong backup setup, and its correction.

    Attributes:
        right: The backup settings of every node after the correction. {mount} is a node's path to the
            shared directory; see `Site.expand` for the other placeholders.
        wrong: The settings of n3 before the correction, if they differ.
        unmounted: The nodes whose {mount} is a local directory.
        wrapper: The command under which n3 and its archive-check run.
        named: The node that the status note names; empty if only archive-check can detect the mistake.
    """

    right: dict
    wrong: dict | None = None
    unmounted: tuple = ()
    wrapper: tuple = ()
    named: str = "n3"


# Backup settings.
PROTECT = {"protect": "{mount}"}
ENCRYPTED = {**PROTECT, "encryption_key_file": "{root}/key"}
CP = {"archive_command": "cp %p {mount}/wal/%f", "repo": "{mount}"}
PUSH = {"archive_command": "'{bin}/neumann-admin' wal-push %p {s3}/wal", "repo": "{s3}"}

# Wrappers that take something away from n3.
READ_ONLY = "unshare", "-m", "sh", "-c", 'mount --bind -o ro "$0" "$0" && exec "$@"', "{root}/share"
NO_CREDENTIALS = "env", "-u", "AWS_ACCESS_KEY_ID", "-u", "AWS_SECRET_ACCESS_KEY"
NO_SSH_KEY = "sh", "-c", 'NEUMANN_SSH="$NEUMANN_SSH -o PubkeyAuthentication=no" exec "$@"', "sh"

MISTAKES = {
    "no protect": Mistake(PROTECT, wrong={}),
    "forgotten cp": Mistake(ENCRYPTED, wrong=CP),
    "another key": Mistake(ENCRYPTED, wrong={**PROTECT, "encryption_key_file": "{root}/other-key"}),
    "no key": Mistake(ENCRYPTED, wrong=PROTECT),
    "shorter retention": Mistake(PROTECT, wrong={**PROTECT, "keep_full_days": 2}),
    "another bucket": Mistake({"protect": "{s3}"}, wrong={"protect": "s3://staging/neumann"}),
    "another bucket in the command": Mistake(
        PUSH, wrong={"archive_command": "'{bin}/neumann-admin' wal-push %p s3://staging/wal"}
    ),
    "protect without the mount": Mistake(ENCRYPTED, unmounted=("n3",)),
    "cp without the mount": Mistake(CP, unmounted=("n3",)),
    "cp to local disks": Mistake(CP, unmounted=("n1", "n2", "n3"), named="n1"),
    "read-only mount": Mistake(PROTECT, wrapper=READ_ONLY),
    "no S3 credentials": Mistake({"protect": "{s3}"}, wrapper=NO_CREDENTIALS, named=""),
    "no ssh key": Mistake({"protect": "{ssh}"}, wrapper=NO_SSH_KEY, named=""),
}
QUICK = ("shorter retention",)
"""These mistakes run in the part `procedures` of the release tier, and the others in the part `long`."""

EXIT_FAILED = 1
EXIT_NOT_FOUND = 10


class Site(Cluster):
    """Three nodes, each with a path to one shared directory."""

    def __init__(self, root):
        super().__init__(root)
        self.share = root / "share"
        self.rows = 0
        """How many rows `archive_a_row` has written."""
        (created(self.share) / "wal").mkdir()
        self.s3 = f"s3://{remotes.BUCKET}/{uuid.uuid4()}"
        for name in ("key", "other-key"):
            create_key_file(str(root / name))

    def expand(self, value, member):
        """Fill in the placeholders of a setting or a word of a command, for this member."""
        placeholders = {
            "mount": member.directory / "mount",
            "s3": self.s3,
            "ssh": f"{remotes.ALIAS}:{self.share}",
        }
        return value.format(root=self.root, bin=BIN, **placeholders) if isinstance(value, str) else value

    def configure(self, member, settings):
        backup = {key: self.expand(value, member) for key, value in settings.items()}
        wal = {"archive_command": backup.pop("archive_command", "")}
        peers = {peer.id: peer.address for peer in self.members}
        member.write_config(peers, {**ONE_LEADER, "wal": wal, "backup": backup})

    def mount(self, member):
        """Link the member's mount to the share. As the runbook says, its local files move there first."""
        path = member.directory / "mount"
        if path.exists():
            shutil.copytree(path, self.share, dirs_exist_ok=True)
            shutil.rmtree(path)
        path.symlink_to(self.share)

    def archive_a_row(self, member):
        self.rows += 1
        wait_until(lambda: member.request("PUT", f"/kv/t/{self.rows}", 1).status == 200, "a write")
        member.must_request("POST", "/admin/archive/flush")

    def wait_for_note(self, node_id):
        """Wait until the status is SAFE, and its notes name exactly this node, or none."""

        def holds(status):
            named = re.findall(r"\bn\d\b", " ".join(note["cause"] for note in status.get("notes", ())))
            return status["verdict"] == "SAFE" and " ".join(set(named)) == node_id

        self.wait_for(holds, f"SAFE, and a note about {node_id or 'no node'}")


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.release("procedures" if name in QUICK else "long"))
        for name in MISTAKES
    ],
)
def test_a_mistake_is_named_before_a_failover(name, tmp_path, request, monkeypatch):
    mistake = MISTAKES[name]
    if mistake.wrapper == READ_ONLY and os.geteuid():
        pytest.skip("needs root, to mount a directory read-only")
    for placeholder, fixture in (("{s3}", "bucket"), ("{ssh}", "host")):
        if placeholder in mistake.right.values():
            for variable, value in request.getfixturevalue(fixture).environ.items():
                monkeypatch.setenv(variable, value)

    with Site(tmp_path) as site:
        if "{s3}" in mistake.right.values():
            created(site.s3)

        # Start the cluster with the mistake.
        n1, _, n3 = site.members
        for member in site.members:
            is_wrong = member is n3 and mistake.wrong is not None
            site.configure(member, mistake.wrong if is_wrong else mistake.right)
            if member.id in mistake.unmounted:
                (member.directory / "mount/wal").mkdir(parents=True)
            else:
                site.mount(member)
        wrapper = [site.expand(word, n3) for word in mistake.wrapper]
        n3.start(launcher=[*wrapper, BIN / "neumann"])
        site.start("--bootstrap")
        site.archive_a_row(n1)

        # The status or archive-check reports it.
        site.wait_for_note(mistake.named)
        checked = run([*wrapper, BIN / "neumann-admin", "archive-check"], n3.environ)
        if mistake.named:
            assert n1.status()["notes"][0]["remedy"] in checked.err
        else:
            assert checked.code != 0
        if mistake.unmounted:
            assert checked.code != 0
            assert [path.name for path in (n3.directory / "mount").rglob("*")] == ["wal"]

        # After the correction, the reports are gone.
        for node_id in mistake.unmounted:
            site.mount(site[node_id])
        site.configure(n3, mistake.right)
        n3.must_request("POST", "/admin/reload")
        if wrapper:
            n3.stop()
            site.start()
        site.archive_a_row(n1)
        site.wait_for_note("")
        checked = n3.admin("archive-check", "--format", "json")
        has_command = "archive_command" in mistake.right
        assert [note["step"] for note in checked.json["notes"]] == (["leader-only"] if has_command else [])

        # n3 leads and dies. Then all nodes are killed, and the repository restores every row.
        n1.must_request("POST", "/admin/leader/transfer", {"to": "n3"})
        site.archive_a_row(n3)
        n3.kill()
        site.archive_a_row(n1)
        for member in site.running():
            member.kill()
        shutil.rmtree(n1.data)
        restored = n1.admin("restore", "--until", "latest", "--yes", "--format", "json")
        assert restored.json["restored"]["rows"] == site.rows


@pytest.mark.release("procedures")
def test_archive_check_writes_nothing_into_an_empty_mount_point(tmp_path, monkeypatch):
    """Bug: it created a data key there."""
    empty, key = tmp_path / "empty", str(tmp_path / "key")
    create_key_file(key)
    for directory in (empty, tmp_path / "repo"):
        directory.mkdir()
    backup = {"protect": str(created(tmp_path / "repo")), "encryption_key_file": key}
    with Cluster(tmp_path, ("n1",), {"backup": backup}) as cluster:
        cluster.start("--bootstrap")
        cluster.wait_for(lambda status: status["verdict"] == "SAFE", "SAFE")

        for flags in ([], ["--begin"], ["--encryption-key-file", ""]):
            checked = run_admin(
                ["archive-check", "--repo", empty, *flags], cluster["n1"].environ, monkeypatch
            )
            assert checked.code == EXIT_NOT_FOUND
            assert not list(empty.iterdir())

        # Bug: the missing log hid the missing permission.
        empty.chmod(0o555)
        unprivileged = () if os.geteuid() else ("setpriv", "--bounding-set=-dac_override")
        command = [*unprivileged, BIN / "neumann-admin", "archive-check", "--repo", empty]
        checked = run(command, cluster["n1"].environ)
        assert checked.code == EXIT_FAILED
        assert os.strerror(errno.EACCES) in checked.err


@pytest.mark.release
def test_a_directory_over_ssh_is_tested_without_a_write(host, tmp_path, monkeypatch):
    for variable, value in host.environ.items():
        monkeypatch.setenv(variable, value)
    with closing(SshBackend(f"{remotes.ALIAS}:{tmp_path}")) as backend:
        assert backend.may_be_writable()
        assert not backend.at("missing").may_be_writable()
