"""A repository on sshfs is read only if the mount does not cache.

The mounts are real. Their `ssh` is a script that runs the SFTP server directly, so they need no network.
"""

import contextlib
import os
import shutil
import subprocess

import pytest

from neumann import Repository
from neumann.errors import RefusedByState
from tests.support.months import Months

SFTP_SERVER = "/usr/lib/openssh/sftp-server"

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(not shutil.which("sshfs") or not os.path.exists(SFTP_SERVER), reason="needs sshfs"),
    pytest.mark.skipif(os.geteuid() != 0 or not os.path.exists("/dev/fuse"), reason="needs root and FUSE"),
]


@pytest.fixture
def months(tmp_path):
    """A repository with one day of backups and log, in a directory whose name has a space."""
    (tmp_path / "backup host").mkdir()
    months = Months(tmp_path / "backup host")
    months.pass_days(1)
    return months


@pytest.fixture
def mount(months, tmp_path, program_dir, monkeypatch):
    """A function that mounts the repository with these arguments of sshfs, and returns the mount point."""
    ssh, point = program_dir / "ssh", tmp_path / "mount"
    ssh.write_text(f"#!/bin/sh\nexec {SFTP_SERVER}\n")
    ssh.chmod(0o755)
    monkeypatch.setenv("PATH", f"{program_dir}:{os.environ['PATH']}")
    point.mkdir()

    with contextlib.ExitStack() as stack:

        def mount(*options):
            source = f"localhost:{months.path}"
            subprocess.run(["sshfs", source, point, *options], check=True)
            stack.callback(subprocess.run, ["umount", "--lazy", point], check=True)
            return point

        yield mount


@pytest.mark.parametrize("options", [(), ("-o", "dir_cache=no"), ("-o", "dir_cache=no,attr_timeout=0.5")])
def test_a_mount_that_caches_is_refused(mount, admin, options):
    """Bug: a restore used the cached listing, and silently missed the newest rows."""
    point = mount(*options)

    with pytest.raises(RefusedByState):
        Repository(point).open_at("latest")
    assert admin("wal-verify", "--wal-dir", point / "wal").code == RefusedByState.exit_code


@pytest.mark.parametrize(
    "options", [("-o", "dir_cache=no,attr_timeout=0"), ("-oattr_timeout=0", "-o", "dir_cache=no")]
)
def test_a_mount_without_caches_shows_the_newest_rows(mount, months, options):
    point = mount(*options)
    Repository(point).open_at("latest").close()

    months.pass_days(1)

    with Repository(point).open_at("latest") as mounted, Repository(months.path).open_at("latest") as direct:
        assert mounted.index == direct.index
