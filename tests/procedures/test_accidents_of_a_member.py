"""One of three real servers has a backup mount that hangs, or files of another user in its data directory."""

import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from tests.support.cluster import BIN, ONE_LEADER, Cluster, copy
from tests.support.polling import wait_until
from tests.support.printed_commands import last_message
from tests.support.process import Process
from tests.support.programs import require

pytestmark = [pytest.mark.release("procedures"), pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

SFTP_SERVER = "/usr/lib/openssh/sftp-server"
OTHER_USER = 4242


def lead(cluster, member):
    """Make this member the leader."""
    wait_until(
        lambda: cluster.leader() is member or member.admin("leader-transfer", "--to", member.id).code == 0,
        f"{member.id} leads",
    )
    cluster.wait_for(lambda status: status["leader"] == member.id, f"{member.id} leads")


class Mount:
    """A real sshfs mount of `source` at `point`, without caches. Its `ssh` runs the SFTP server directly.

    While that server is stopped, a user of the mount hangs, and does not end even if it is killed.
    """

    def __init__(self, source, point, program_dir):
        self.point = point
        self._pid_file = point.with_suffix(".pid")
        ssh = program_dir / "ssh"
        ssh.write_text(f"#!/bin/sh\necho $$ > '{self._pid_file}'\nexec {SFTP_SERVER}\n")
        ssh.chmod(0o755)

        point.mkdir()
        command = [
            "sshfs",
            "-f",
            f"localhost:{source}",
            point,
            "-o",
            "dir_cache=no,attr_timeout=0,entry_timeout=0",
        ]
        environ = os.environ | {"PATH": f"{program_dir}:{os.environ['PATH']}"}
        self._sshfs = Process("sshfs", command, point.with_suffix(".log"), environ)
        wait_until(point.is_mount, "it is mounted")

    def hang(self):
        os.kill(int(self._pid_file.read_text()), signal.SIGSTOP)

    def resume(self):
        os.kill(int(self._pid_file.read_text()), signal.SIGCONT)

    def close(self):
        self.resume()
        subprocess.run(["umount", "--lazy", self.point], check=True)
        self._sshfs.stop()


@pytest.fixture
def mount(tmp_path, program_dir):
    """The directory tmp_path/repo, which has an empty wal/, as a Mount."""
    require("sshfs")
    if not (os.path.exists(SFTP_SERVER) and os.path.exists("/dev/fuse")):
        pytest.skip("needs an SFTP server and FUSE")

    (tmp_path / "repo/wal").mkdir(parents=True)
    mount = Mount(tmp_path / "repo", tmp_path / "mount", program_dir)
    yield mount
    mount.close()


def waits_for(member, path):
    """Return whether a child process of this member has `path` in its command line."""
    pid = member.process.pid
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    for child in children:
        try:
            if str(path) in Path(f"/proc/{child}/cmdline").read_text():
                return True
        except FileNotFoundError, ProcessLookupError:
            continue
    return False


def test_a_hung_mount_stalls_no_follower(tmp_path, mount):
    """Only the follower n2 has the archive behind the mount. n3 is down, so each write needs n2."""
    repo = tmp_path / "repo"
    with Cluster(
        tmp_path, sections={**ONE_LEADER, "wal": {"archive_command": f"cp %p {repo}/wal/%f"}}
    ) as cluster:
        n1, n2, n3 = cluster.members
        n2.config.write_text(n2.config.read_text().replace(str(repo), str(mount.point)))
        n1.must_admin("init-cluster", "--bootstrap", "--allow-empty")
        cluster.start()
        cluster.wait_voters(3)
        lead(cluster, n1)
        n3.stop()

        # The next archived file makes the follower look for a backup, and that look hangs.
        mount.hang()
        try:
            n1.must_request("PUT", "/kv/t/a", 1)
            n1.must_admin("snapshot")
            copy(n1.data / "raft/snapshots", repo / "snapshots")
            n1.must_admin("archive-flush")
            wait_until(lambda: waits_for(n2, mount.point / "snapshots"), "the follower looks for a backup")

            # It still replicates, applies, takes snapshots and answers.
            n1.must_request("PUT", "/kv/t/b", 2)
            n1.must_admin("snapshot")
            n1.must_admin("archive-flush")
            wait_until(lambda: n2.request("GET", "/kv/t/b?stale=true").status == 200, "it has the row")
            assert n2.status()["leader"] == n1.id
            assert waits_for(n2, mount.point / "snapshots")

            # It also stops cleanly, and starts again.
            assert n2.stop() == 0
            n2.start()
            cluster.wait_serving()
            n1.must_request("PUT", "/kv/t/c", 3)
            assert not (n2.data / "raft/restorable").exists()
        finally:
            mount.resume()

        # With the mount back, it notes the directory, and reports its loss as the next leader.
        wait_until((n2.data / "raft/restorable").exists, "the follower has noted the directory")
        subprocess.run(["find", repo, "-type", "f", "-delete"], check=True)
        lead(cluster, n2)
        cluster.wait_for(
            lambda status: any(problem["step"] == "repository" for problem in status["problems"]),
            "it reports the loss",
        )


def test_a_member_with_files_of_another_user_starts_after_the_printed_chown(tmp_path):
    """Bug: after one run as root, the service failed with "check the disk".

    A user without privileges may be unable to run this interpreter. So the service is root without its
    privileges on files, and the files of the other run get another owner.
    """
    require("setpriv")
    dropped = "-dac_override,-dac_read_search,-fowner"
    service = ("setpriv", f"--bounding-set={dropped}", f"--inh-caps={dropped}", BIN / "neumann")

    with Cluster(tmp_path) as cluster:
        cluster.start("--bootstrap", launcher=service)
        cluster.wait_voters(3)
        member = cluster.leader()
        member.must_request("PUT", "/kv/t/a", 1)
        member.stop()
        for path in (member.data / "raft").iterdir():
            if path.is_file():
                os.chown(path, OTHER_USER, OTHER_USER)

        member.start(launcher=service)
        wait_until(lambda: not member.is_running(), "the start has failed")
        [chown] = re.findall(r"chown [^;]*", last_message(member.log))
        subprocess.run(chown, shell=True, check=True)

        cluster.start(launcher=service)
        assert member.request("GET", "/kv/t/a").status == 200
