"""An empty backend of each kind."""

from __future__ import annotations

import contextlib
import uuid

import pytest

from neumann.backends.keys import create_key_file
from neumann.backends.router import Backends
from neumann.env.disk import RealDisk
from tests import distant
from tests.backends.memory import FILE_SYSTEM, MemoryBackend

KINDS = [
    "directory",
    "ssh",
    "s3",
    "minio",
    "memory",
    "memory with links",
    "directory, encrypted",
    "s3, encrypted",
]
SERVERS = {"ssh": "host", "s3": "bucket", "minio": "minio"}


@pytest.fixture(scope="session")
def minio(tmp_path_factory):
    with distant.minio(tmp_path_factory.mktemp("minio")) as server:
        yield server


@pytest.fixture
def backends():
    with contextlib.closing(Backends(RealDisk())) as made:
        yield made


@pytest.fixture
def key_file(tmp_path):
    create_key_file(str(tmp_path / "key"))
    return str(tmp_path / "key")


@pytest.fixture(params=KINDS)
def backend(request, backends, key_file, tmp_path, monkeypatch):
    kind, _, encrypted = request.param.partition(", ")
    location = str(tmp_path / "repo")
    (tmp_path / "repo").mkdir()
    if kind in SERVERS:
        for name, value in request.getfixturevalue(SERVERS[kind]).environ.items():
            monkeypatch.setenv(name, value)
        location = f"{distant.ALIAS}:{location}" if kind == "ssh" else f"s3://{distant.BUCKET}/{uuid.uuid4()}"
    elif kind == "memory":
        backends.mount(MemoryBackend(location))
    elif kind == "memory with links":
        backends.mount(MemoryBackend(location, capabilities=FILE_SYSTEM))
    return backends.repository(location, key_file if encrypted else "")
