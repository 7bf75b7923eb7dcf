"""Only "no such file" means that a file is absent. Any other failure of a lookup is an error."""

import errno
import os

import pytest

from neumann.cli import settings
from neumann.env.disk import RealDisk
from neumann.errors import ConfigError
from neumann.offline.past import open_newest


@pytest.fixture
def symlink_loop(tmp_path):
    """The path of a link to itself, below which every lookup fails with ELOOP, even for root."""
    os.symlink("loop", tmp_path / "loop")
    return f"{tmp_path}/loop"


def test_what_exists(tmp_path, symlink_loop):
    (tmp_path / "file").touch()
    os.symlink("nowhere", tmp_path / "dangling")
    names = ("file", "dangling", "loop", "missing", "missing/below", "file/below")

    assert [name for name in names if RealDisk().exists(f"{tmp_path}/{name}")] == ["file", "dangling", "loop"]


@pytest.mark.parametrize("call", [RealDisk.exists, RealDisk.list, RealDisk.make_dirs, open_newest])
def test_a_failed_lookup_is_an_error(symlink_loop, call):
    with pytest.raises(OSError) as caught:
        call(RealDisk(), f"{symlink_loop}/below")
    assert caught.value.errno == errno.ELOOP


def test_a_failed_lookup_of_the_default_configuration_does_not_select_the_defaults(symlink_loop, monkeypatch):
    monkeypatch.delenv("NEUMANN_CONFIG", raising=False)
    monkeypatch.setattr(settings, "DEFAULT_PATH", f"{symlink_loop}/config.toml")
    with pytest.raises(ConfigError):
        settings.read_config(None, {})
