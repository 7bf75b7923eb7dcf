"""A key file may have any common text encoding. It may be a pipe too, except for a node or a store."""

import contextlib
import os
from dataclasses import replace
from pathlib import Path

import pytest

import neumann.sync
from neumann.backends.keys import create_key_file, read_key_file
from neumann.config import BackupConfig
from neumann.errors import ConfigError
from neumann.server.running import running
from tests.support.nodes import config_of


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_a_key_is_read_in_each_encoding(key_file, tmp_path, encoding):
    (tmp_path / "saved").write_text(f"# clé\n{Path(key_file).read_text()}", encoding, newline="\r\n")

    assert read_key_file(f"{tmp_path}/saved") == read_key_file(key_file)


@contextlib.contextmanager
def piped(path):
    """Yield the path of a pipe that contains this file, like the shell's `<(cat FILE)`."""
    reader, writer = os.pipe()
    with open(reader), open(writer, "w") as file:
        file.write(Path(path).read_text())
        file.close()
        yield f"/dev/fd/{reader}"


def test_keys_come_from_pipes(backends, key_file, tmp_path):
    location = f"{tmp_path}/repo"
    new_key_file = f"{tmp_path}/new"
    os.mkdir(location)
    create_key_file(new_key_file)

    with piped(key_file) as pipe, piped(new_key_file) as new_pipe:
        backend = backends.repository(location, pipe)
        backend.write("wal/a", b"data")
        backend.probe()
        backends.change_key(location, pipe, new_pipe)

    # This pipe reuses the path of the first one, whose key must not be returned again.
    with piped(new_key_file) as same_name:
        assert read_key_file(same_name) == read_key_file(new_key_file)
    assert backends.repository(location, new_key_file).read("wal/a").data == b"data"


async def test_a_node_refuses_a_pipe_before_it_changes_anything(key_file, tmp_path):
    config = config_of(tmp_path)

    with piped(key_file) as pipe, pytest.raises(ConfigError) as raised:
        backup = BackupConfig(protect=f"{tmp_path}/repo", encryption_key_file=pipe)
        config = replace(config, backup=backup, node=replace(config.node, admin_listen=""))
        async with running(config, bootstrap=True):
            pass

    assert raised.value.detail == {"key": "encryption_key_file"}
    assert not os.path.exists(config.node.data_dir)


def test_a_protected_store_refuses_a_pipe(key_file, tmp_path):
    with piped(key_file) as pipe, pytest.raises(ConfigError) as raised:
        neumann.sync.open(tmp_path / "data", protect=f"{tmp_path}/repo", encryption_key_file=pipe).close()

    assert raised.value.detail == {"key": "encryption_key_file"}
