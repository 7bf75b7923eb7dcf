"""Transfers to and from a repository hold a bounded number of bytes, and few copies of them.

Most tests move more data than their memory limit would allow if it were kept or copied too often.
`write_starts(root, 1)` writes a small repository, and `serving` runs a local S3 server that has a directory
at LOCATION. A part (`*.part`) holds the archived frames of a log segment that is not sealed yet.
"""

import contextlib
import os
import resource
import time
import tracemalloc
import uuid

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
from tests.support.tables import write_table

pytestmark = pytest.mark.integration
MIB = 1024 * 1024


@contextlib.contextmanager
def allocating_less_than(mib):
    """Assert that the peak of Python's allocations within the block stays below `mib` MiB."""
    tracemalloc.start()
    try:
        yield
        _, peak_bytes = tracemalloc.get_traced_memory()
        assert peak_bytes / MIB < mib
    finally:
        tracemalloc.stop()


@pytest.fixture
def backends():
    with contextlib.closing(backends_of(file_env())) as backends:
        yield backends


@pytest.fixture
def encrypted(bucket, backends, tmp_path, monkeypatch):
    """The backend of an encrypted repository in the object store, already connected.

    The server of `bucket` runs in another process, so its buffers do not count.
    """
    for name, value in bucket.environ.items():
        monkeypatch.setenv(name, value)
    key_file = str(tmp_path / "key")
    create_key_file(key_file)
    backend = backends.repository(f"{LOCATION}/{uuid.uuid4()}", key_file)
    backend.create("first", b"connects, and creates the data key")
    return backend


def test_a_segment_is_copied_twice_for_its_upload_and_once_for_its_download(encrypted):
    data = os.urandom(16 * MIB)

    with allocating_less_than(40):  # two copies of 16 MiB, but not three
        encrypted.create("wal/segment", data)
    with allocating_less_than(28):  # one copy, but not two
        assert encrypted.read_range("wal/segment", 0, len(data)) == data
    with allocating_less_than(16):  # Its end is read without keeping the rest.
        assert encrypted.read_range("wal/segment", len(data) - 100, 200) == data[-100:]


def test_a_multipart_upload_holds_one_part(encrypted):
    upload = encrypted.upload("file")
    piece = os.urandom(MIB)

    with allocating_less_than(24):
        for _ in range(20):
            upload.write(piece)
        upload.commit(lambda file: file.close())
    assert encrypted.read("file").data == 20 * piece


@pytest.mark.release
def test_the_table_files_of_a_backup_share_their_read_ahead(tmp_path, backends, monkeypatch):
    monkeypatch.setattr(content, "_AHEAD_BYTES_TOTAL", 4 * MIB)
    [state] = write_starts(tmp_path, 1)

    # Write 16 table files of 2 MiB each.
    version = (command.pack_value(os.urandom(MIB // 128)), 1, 1)
    tables = []
    for table in range(16):
        rows = [(command.row_key("t", f"{row:03}/{table}"), version) for row in range(256)]
        tables.append(write_table(RealDisk(), f"{tmp_path}/{names.TABLES}", rows, 4096))
    manifest = state._replace(tables=tuple(tables))

    with serving(tmp_path) as bucket:
        for name, value in bucket.environ.items():
            monkeypatch.setenv(name, value)
        directory = f"{LOCATION}/{names.TABLES}"
        backends.list(directory)  # connects before the measurement
        with allocating_less_than(16):
            assert content.read_content(backends, directory, manifest).rows == 16 * 256


def write_parts(root, count):
    """Write a repository that ends with `count` parts of one 1 MiB entry each, and return their indexes."""
    [state] = write_starts(root, 1)
    first_index = state.point.index + 1
    put = command.encode_put("t", "key", command.pack_value(bytes(MIB)))
    for _ in range(count):
        state = write_log(root, state, [(Kind.DATA, put)], names.PART)
    return list(range(first_index, first_index + count))


def last_indexes(root):
    """Read every log file of the repository, and return the last index of each."""
    catalog = Catalog(RealDisk(), f"{root}/{names.WAL}")
    return [catalog.scan(file, bodies=True).last.index for file in catalog.files]


@pytest.mark.parametrize(
    ("temporary", "mib"),
    [pytest.param(".", 16, id="spilled to disk"), pytest.param("missing", 48, id="no temporary directory")],
)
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

    # The limit on the file size cuts a write to the temporary file short.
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
    source, target = (
        RepositoryFiles(backends, f"{tmp_path}/{name}", b"copy") for name in ("source", "target")
    )

    with allocating_less_than(36):
        assert not copy(source, target, time.time_ns).problems
    assert last_indexes(tmp_path / "target")[-40:] == indexes
