"""A store's Unix sockets work under a path that is too long for a socket address, even without /proc (macOS).

There, the socket is reached through a short link in the temporary directory.
"""

import os
import stat
import tempfile
from pathlib import Path

import pytest

from neumann.env import local
from neumann.errors import ConfigError


@pytest.fixture
def data_dir(tmp_path, monkeypatch):
    """A data directory with a long path, on a system that seems to have no /proc."""
    monkeypatch.setattr(local, "_DESCRIPTORS", str(tmp_path / "no-proc"))
    (tmp_path / ("x" * 120) / ".run").mkdir(parents=True)
    return str(tmp_path / ("x" * 120))


def test_the_socket_is_in_the_store_and_no_link_is_left(data_dir, monkeypatch):
    with tempfile.TemporaryDirectory(dir="/tmp") as temporary:
        monkeypatch.setattr(tempfile, "tempdir", temporary)

        with pytest.raises(FileNotFoundError):
            local.connect(data_dir)

        with local.listen(data_dir, local.RPC), local.connect(data_dir):
            assert stat.S_ISSOCK(Path(data_dir, ".run/rpc").lstat().st_mode)
            assert os.listdir(temporary) == []


def test_a_missing_temporary_directory_is_not_taken_for_a_stopped_node(data_dir, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", "/no/such/directory")
    with pytest.raises(ConfigError):
        local.connect(data_dir)
