"""A directory that a Mac shares with a container (virtiofs) refuses to change the mode of a socket."""

import errno
import os
import stat

import pytest

from neumann.env import local

pytestmark = pytest.mark.integration


def test_a_socket_without_its_own_mode_is_still_private(tmp_path, monkeypatch):
    chmod = os.chmod

    def like_virtiofs(path, mode):
        if stat.S_ISSOCK(os.stat(path).st_mode):
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL), path)
        chmod(path, mode)

    (tmp_path / ".run").mkdir(0o755)
    monkeypatch.setattr(os, "chmod", like_virtiofs)

    with local.listen(str(tmp_path), local.RPC), local.connect(str(tmp_path)):
        assert stat.S_IMODE((tmp_path / ".run").stat().st_mode) == 0o700
