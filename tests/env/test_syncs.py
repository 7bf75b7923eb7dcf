"""The syncs of many files at a start, and those of the files that commands write for the user."""

from __future__ import annotations

import errno
import os

import pytest

from neumann.cli.certificates import create_certificates
from neumann.env import disk
from neumann.offline.tools.streams import private_output
from neumann.server.tokens import create_token


@pytest.fixture
def synced(monkeypatch):
    """(inode, size) of each file that was synced, and (inode, name) of each entry of a synced directory."""
    found, real = set(), os.fsync

    def sync(fd):
        real(fd)
        if os.path.isdir(fd):
            found.update((os.stat(name, dir_fd=fd).st_ino, name) for name in os.listdir(fd))
        else:
            found.add((os.fstat(fd).st_ino, os.fstat(fd).st_size))

    monkeypatch.setattr(os, "fsync", sync)
    monkeypatch.setattr(os, "fdatasync", sync)
    return found


def assert_durable(directory, synced):
    assert any(directory.iterdir())
    for path in directory.rglob("*"):
        assert (path.stat().st_ino, path.name) in synced
        assert path.is_dir() or (path.stat().st_ino, path.stat().st_size) in synced


def export(path):
    with private_output(path) as file:
        file.write("rows")


def token(path):
    create_token("ops", "operate", tokens_file=path)


def certificates(path):
    create_certificates(f"{path}/new/", ["n1=127.0.0.1"])


@pytest.mark.parametrize("write", [export, token, certificates])
def test_a_command_syncs_its_files_and_their_names(tmp_path, synced, write):
    write(str(tmp_path / "output"))
    assert_durable(tmp_path, synced)


@pytest.mark.parametrize("write", [export, token])
def test_a_device_needs_no_sync(write):
    write(os.devnull)


@pytest.mark.parametrize("write", [export, token, certificates])
def test_in_an_unreadable_directory_everything_is_synced_instead(tmp_path, monkeypatch, write):
    def deny(self, path):
        raise OSError(errno.EACCES, "Permission denied", path)

    calls = []
    monkeypatch.setattr(disk.RealDisk, "sync_dir", deny)
    monkeypatch.setattr(os, "sync", lambda: calls.append("sync"))
    write(str(tmp_path / "output"))
    assert calls


def create_files(directory, count):
    paths = [directory / str(number) for number in range(count)]
    for path in paths:
        path.write_text("copied")
    return [str(path) for path in paths]


@pytest.mark.parametrize("count", [1, 70])
def test_without_a_sync_of_the_file_system_each_file_is_synced(tmp_path, monkeypatch, synced, count):
    monkeypatch.setattr(disk, "_try_sync_file_system", lambda path: False)
    disk.RealDisk().sync_all(create_files(tmp_path, count), [str(tmp_path)])
    assert_durable(tmp_path, synced)


@pytest.mark.integration
def test_many_files_take_no_sync_of_their_own(tmp_path, synced):
    disk.RealDisk().sync_all(create_files(tmp_path, 70), [str(tmp_path)])
    assert not synced


@pytest.mark.parametrize("count", range(4))
def test_an_error_in_any_thread_is_raised(tmp_path, count):
    with pytest.raises(FileNotFoundError):
        disk.RealDisk().sync_all([*create_files(tmp_path, count), str(tmp_path / "missing")], [])
