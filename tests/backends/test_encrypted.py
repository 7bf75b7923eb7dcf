"""What encryption promises beyond the contract: secrecy, authentication, and the handling of keys."""

from __future__ import annotations

import os
import random
import stat
from pathlib import Path

import lz4.frame
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.keywrap import aes_key_unwrap

from neumann.backends.keys import COPIES, create_key_file
from neumann.backends.router import Backends
from neumann.backends.sealing import CHUNK_BYTES
from neumann.env.disk import RealDisk
from neumann.env.files import read_file
from neumann.errors import BadInput, ColdObject, ConfigError, Corrupt, RefusedByState, Unavailable, WrongKey
from tests.support.memory_backend import MemoryBackend, Storage

LOCATION = "s3://memory/repo"
HEADER, SEALED = 40, CHUNK_BYTES + 16


@pytest.fixture
def storage():
    return Storage()


@pytest.fixture
def other_key(tmp_path):
    create_key_file(str(tmp_path / "other"))
    return str(tmp_path / "other")


def process(storage):
    """The backends of a new process."""
    backends = Backends(RealDisk())
    backends.mount(MemoryBackend(LOCATION, storage))
    return backends


def opened(storage, key_file):
    return process(storage).repository(LOCATION, key_file)


@pytest.mark.parametrize("key", ["wal/segment", "records/record"])
@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 9 * CHUNK_BYTES])
def test_any_range_of_any_size_is_read_back(storage, key_file, key, size):
    rng, backend = random.Random(size), opened(storage, key_file)
    data = rng.randbytes(size)
    backend.create(key, data)
    file = backend.open(key)
    for _ in range(40):
        offset, length = rng.randrange(size + 2), rng.choice([0, 1, 100, CHUNK_BYTES, 5 * CHUNK_BYTES])
        assert file.pread(length, offset) == data[offset : offset + length]
        assert backend.read_range(key, offset, length) == data[offset : offset + length]
    assert file.size() == size
    assert backend.read(key).data == data


def test_the_format_page_is_enough_to_decrypt(storage, key_file):
    data = random.Random(1).randbytes(100_000)
    opened(storage, key_file).create("wal/segment", data)
    user_key = bytes.fromhex(Path(key_file).read_text().strip().removeprefix("neumann-key-"))
    data_key = aes_key_unwrap(user_key, storage.objects["encrypted/key.2"][8:48])
    stored = storage.objects["encrypted/wal/segment"]
    cipher = AESGCM(HKDF(SHA256(), 32, salt=stored[:HEADER], info=b"wal/segment").derive(data_key))
    first = cipher.decrypt(bytes(12), stored[HEADER : HEADER + SEALED], None)
    last = cipher.decrypt(bytes(10) + b"\1\1", stored[HEADER + SEALED :], None)
    assert lz4.frame.decompress(first + last) == data
    assert not any(key in content for key in (user_key, data_key) for content in storage.objects.values())


def test_the_log_is_compressed_and_takes_one_request(storage, key_file):
    backends, data = process(storage), b"a secret row " * 100_000
    backends.repository(LOCATION, key_file).create("wal/segment", data)
    assert all(
        key.startswith("encrypted/") and b"secret" not in held for key, held in storage.objects.items()
    )
    assert backends.entries(f"{LOCATION}/wal")["segment"].size < len(data) / 10
    storage.requests.clear()
    assert read_file(backends, f"{LOCATION}/wal/segment") == data
    assert storage.requests.total() == 1


@pytest.mark.parametrize("key", ["wal/a", "records/a"])
def test_every_change_of_an_object_is_corruption(storage, key_file, key):
    backend, data = opened(storage, key_file), random.Random(1).randbytes(3 * CHUNK_BYTES + 5)
    for name in (key, f"{key}2"):
        backend.create(name, data)
    good, other = (storage.objects[f"encrypted/{name}"] for name in (key, f"{key}2"))
    one, two, three = (HEADER + number * SEALED for number in (1, 2, 3))
    flips = [good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :] for at in (0, 9, HEADER, two, len(good) - 1)]
    cuts = [good[:size] for size in (0, 7, HEADER, HEADER + 16, one, one + 16, three, len(good) - 1)]
    moved = [good[:one] + good[two:three] + good[one:two] + good[three:], good[:one] + good[two:]]
    for changed in (*flips, *cuts, *moved, good + b"x", other, good[:one] + other[one:], data):
        storage.objects[f"encrypted/{key}"] = changed
        with pytest.raises(Corrupt):
            backend.read(key)
        with pytest.raises(Corrupt):
            backend.read_range(key, 0, 2 * len(data))


def test_a_missing_or_wrong_key_changes_nothing(storage, key_file, other_key, tmp_path):
    opened(storage, key_file).create("wal/a", b"data")
    before = dict(storage.objects)
    (tmp_path / "text").write_text("a passphrase\n")
    secret = Path(key_file).read_text().strip()
    errors = {"": WrongKey, other_key: WrongKey, str(tmp_path / "text"): ConfigError, secret: ConfigError}
    for given, error in errors.items():
        with pytest.raises(error) as refused:
            opened(storage, given)
        assert secret not in str(refused.value)
        assert "\n" not in str(refused.value)
    with pytest.raises(WrongKey):
        process(storage).archive(f"{LOCATION}/wal")
    with pytest.raises(BadInput):
        process(storage).archive(f"{LOCATION}/log", key_file)
    assert storage.objects == before


def test_an_unencrypted_repository_takes_no_key(storage, key_file):
    opened(storage, "").create("wal/a", b"data")
    with pytest.raises(WrongKey):
        opened(storage, key_file)
    assert list(storage.objects) == ["wal/a"]


def test_reading_creates_no_key_and_two_first_writers_share_one(storage, key_file):
    one, other = opened(storage, key_file), opened(storage, key_file)
    one.probe(repair=True)
    assert one.list("wal") == {}
    assert one.read("wal/a") is None
    assert not storage.objects

    def overtake(operation, key):
        if operation == "put":
            storage.on_request = None
            other.create("wal/b", b"b")

    storage.on_request = overtake
    one.create("wal/a", b"a")
    assert (one.read("wal/b").data, other.read("wal/a").data) == (b"b", b"a")
    one.probe()


@pytest.mark.parametrize("copy", COPIES)
@pytest.mark.parametrize("lose", [Storage.corrupt, lambda storage, key: storage.objects.pop(key)])
def test_one_lost_copy_of_the_key_is_reported_and_repaired(storage, key_file, copy, lose):
    opened(storage, key_file).create("wal/a", b"data")
    before = dict(storage.objects)
    lose(storage, copy)
    backend = opened(storage, key_file)
    assert backend.read("wal/a").data == b"data"
    with pytest.raises(Corrupt):
        backend.probe()
    backend.probe(repair=True)
    assert storage.objects == before


def test_no_data_key_is_created_beside_objects_but_a_running_writer_restores_its_own(storage, key_file):
    running = opened(storage, key_file)
    running.create("wal/a", b"data")
    for copy in COPIES:
        del storage.objects[copy]
    with pytest.raises(Corrupt):
        opened(storage, key_file)
    assert list(storage.objects) == ["encrypted/wal/a"]
    running.probe(repair=True)
    assert opened(storage, key_file).read("wal/a").data == b"data"


def test_a_writer_notices_that_the_repository_was_recreated(storage, key_file):
    running = opened(storage, key_file)
    running.create("wal/a", b"old")
    storage.objects.clear()
    opened(storage, key_file).create("wal/a", b"new")
    with pytest.raises(Corrupt):
        running.probe(repair=True)
    assert running.read("wal/a").data == b"new"


def test_a_key_change_rewrites_no_data_and_survives_an_interruption(storage, key_file, other_key, tmp_path):
    both = tmp_path / "both"
    both.write_text(Path(key_file).read_text() + "# the next one\n" + Path(other_key).read_text())
    running = opened(storage, str(both))
    running.create("wal/a", b"data")
    stored = storage.objects["encrypted/wal/a"]
    storage.fail("put", COPIES[1])
    with pytest.raises(Unavailable):
        process(storage).change_key(LOCATION, key_file, other_key)
    assert all(opened(storage, key).read("wal/a").data == b"data" for key in (key_file, other_key))
    running.probe(repair=True)
    with pytest.raises(RefusedByState):
        running.probe()
    process(storage).change_key(LOCATION, key_file, other_key)
    running.probe()
    assert opened(storage, other_key).read("wal/a").data == b"data"
    assert storage.objects["encrypted/wal/a"] == stored
    with pytest.raises(WrongKey):
        opened(storage, key_file)


def test_a_key_change_to_a_file_with_several_keys_is_refused(storage, key_file, other_key, tmp_path):
    both = tmp_path / "both"
    both.write_text(Path(key_file).read_text() + Path(other_key).read_text())
    opened(storage, key_file).create("wal/a", b"data")
    with pytest.raises(BadInput):
        process(storage).change_key(LOCATION, str(both), str(both))
    assert opened(storage, key_file).read("wal/a").data == b"data"


def test_a_cold_object_is_named_as_it_is_stored(storage, key_file):
    backends = process(storage)
    backends.repository(LOCATION, key_file).create("wal/a", b"data")
    storage.cold.add("encrypted/wal/a")
    backends.list(f"{LOCATION}/wal")
    with pytest.raises(ColdObject) as cold:
        backends.require_warm([f"{LOCATION}/wal/a"])
    assert cold.value.detail["paths"] == [f"{LOCATION}/encrypted/wal/a"]


def test_a_key_file_is_private_and_never_replaced(key_file):
    before = Path(key_file).read_text()
    assert stat.S_IMODE(os.stat(key_file).st_mode) == 0o600
    with pytest.raises(RefusedByState):
        create_key_file(key_file)
    assert Path(key_file).read_text() == before
