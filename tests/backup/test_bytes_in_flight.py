"""Transfers to and from a repository hold a bounded number of bytes, and few copies of them."""

from __future__ import annotations

import contextlib
import os
import resource
import time
import tracemalloc

import pytest

from neumann.backends.keys import create_key_file
from neumann.backup.archive.catalog import Catalog
from neumann.backup.copy import copy
from neumann.backup.files.access import backends_of
from neumann.backup.files.repository import RepositoryFiles
from neumann.backup.replay import content
from neumann.env.disk import RealDisk
from neumann.format import command, names
from neumann.format.frame import Kind
from neumann.runtime import file_env
from tests.support.bucket import LOCATION, serving
from tests.support.many_starts import write_log, write_starts
from tests.support.remotes import store
from tests.support.tables import write_table

pytestmark = pytest.mark.integration
MIB = 1024 * 1024


@contextlib.contextmanager
def allocating_less_than(mib):
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] / MIB < mib
    finally:
        tracemalloc.stop()


@pytest.fixture
def backends():
    with contextlib.closing(backends_of(file_env())) as backends:
        yield backends


@pytest.fixture(scope="module")
def object_store():
    """It runs in another process, so its buffers do not count."""
    with store() as server:
        yield server


@pytest.fixture
def encrypted(object_store, backends, tmp_path, monkeypatch):
    for name, value in object_store.environ.items():
        monkeypatch.setenv(name, value)
    create_key_file(key_file := str(tmp_path / "key"))
    backend = backends.repository(f"{LOCATION}/{tmp_path.name}", key_file)
    backend.create("first", b"connects, and creates the data key")
    return backend


def test_a_segment_is_copied_twice_for_its_upload_and_once_for_its_download(encrypted):
    data = os.urandom(16 * MIB)
    with allocating_less_than(40):
        encrypted.create("wal/segment", data)
    with allocating_less_than(28):
        assert encrypted.read_range("wal/segment", 0, len(data)) == data
    with allocating_less_than(16):  # Its end is read without keeping the rest.
        assert encrypted.read_range("wal/segment", len(data) - 100, 200) == data[-100:]


def test_a_multipart_upload_holds_one_part(encrypted):
    upload, piece = encrypted.upload("file"), os.urandom(MIB)
    with allocating_less_than(24):
        for _ in range(20):
            upload.write(piece)
        upload.commit(lambda file: file.close())
    assert encrypted.read("file").data == 20 * piece


def test_the_table_files_of_a_backup_share_their_read_ahead(tmp_path, backends, monkeypatch):
    monkeypatch.setattr(content, "_AHEAD_BYTES_TOTAL", 4 * MIB)
    [state] = write_starts(tmp_path, 1)
    version, tables = (command.pack_value(os.urandom(MIB // 128)), 1, 1), []
    for table in range(16):
        rows = [(command.row_key("t", f"{row:03}/{table}"), version) for row in range(256)]
        tables.append(write_table(RealDisk(), f"{tmp_path}/{names.TABLES}", rows, 4096))
    manifest = state._replace(tables=tuple(tables))
    with serving(tmp_path) as bucket:
        for name, value in bucket.environ.items():
            monkeypatch.setenv(name, value)
        backends.list(directory := f"{LOCATION}/{names.TABLES}")
        with allocating_less_than(16):
            assert content.read_content(backends, directory, manifest).rows == 16 * 256


def write_parts(root, count):
    """Write a repository that ends with parts of one large entry each, and return their indexes."""
    [state] = write_starts(root, 1)
    first_index, put = state.point.index + 1, command.encode_put("t", "key", command.pack_value(bytes(MIB)))
    for _ in range(count):
        state = write_log(root, state, [(Kind.DATA, put)], names.PART)
    return list(range(first_index, first_index + count))


def last_indexes(root):
    catalog = Catalog(RealDisk(), f"{root}/{names.WAL}")
    return [catalog.scan(file, bodies=True).last.index for file in catalog.files]


@pytest.mark.parametrize(("temporary", "mib"), [(".", 16), ("missing", 48)])
def test_parts_stay_in_memory_only_without_a_temporary_directory(tmp_path, monkeypatch, temporary, mib):
    """Bug: a restore or an expiry held all parts, which can be most of an import."""
    monkeypatch.setenv("TMPDIR", str(tmp_path / temporary))
    indexes = write_parts(tmp_path, 40)
    with allocating_less_than(mib):
        assert last_indexes(tmp_path)[-40:] == indexes


def test_a_short_write_to_the_temporary_file_loses_no_part(tmp_path, monkeypatch):
    """Bug: the part was dropped. A quota, or another program that fills the disk, has the same effect."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    indexes = write_parts(tmp_path, 12)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (3 * MIB // 2, limits[1]))
    try:
        ends = last_indexes(tmp_path)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert ends[-12:] == indexes


def test_a_copy_keeps_few_parts_in_memory(tmp_path, backends, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    indexes = write_parts(tmp_path / "source", 40)
    (tmp_path / "target").mkdir()
    source, target = (RepositoryFiles(backends, f"{tmp_path}/{one}", b"copy") for one in ("source", "target"))
    with allocating_less_than(36):
        assert not copy(source, target, time.time_ns).problems
    assert last_indexes(tmp_path / "target")[-40:] == indexes
