"""Transfers to and from a repository hold a bounded number of bytes, and few copies of them."""

from __future__ import annotations

import contextlib
import os
import tracemalloc

import pytest

from neumann.backends.keys import create_key_file
from neumann.backup.archive.catalog import Catalog
from neumann.backup.files.access import backends_of
from neumann.backup.restore import content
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
    monkeypatch.setattr(content, "_AHEAD_BYTES_TOTAL", 4 * MIB, raising=False)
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


@pytest.mark.parametrize(("temporary", "mib"), [(".", 16), ("missing", 48)])
def test_parts_stay_in_memory_only_without_a_temporary_directory(tmp_path, monkeypatch, temporary, mib):
    """Bug: a restore or an expiry held all parts, which can be most of an import."""
    monkeypatch.setenv("TMPDIR", str(tmp_path / temporary))
    [state] = write_starts(tmp_path, 1)
    first_index, put = state.point.index + 1, command.encode_put("t", "key", command.pack_value(bytes(MIB)))
    for _ in range(40):
        state = write_log(tmp_path, state, [(Kind.DATA, put)], names.PART)
    with allocating_less_than(mib):
        catalog = Catalog(RealDisk(), f"{tmp_path}/{names.WAL}")
        ends = [catalog.scan(part, bodies=True).last.index for part in catalog.files]
    assert ends[-40:] == list(range(first_index, first_index + 40))
