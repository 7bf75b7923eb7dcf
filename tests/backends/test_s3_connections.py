"""An S3 backend closes its connections itself. The garbage collector would too, but perhaps much later."""

from pathlib import Path

import pytest

from neumann.backends.router import Backends
from neumann.env.disk import RealDisk
from tests.support.bucket import LOCATION, serving

pytestmark = pytest.mark.integration


@pytest.fixture
def bucket(tmp_path, monkeypatch):
    """A local S3 server with the object `a`."""
    (tmp_path / "a").write_bytes(b"data")
    with serving(tmp_path) as served:
        for name, value in served.environ.items():
            monkeypatch.setenv(name, value)
        yield served


def count_connections(bucket):
    """Return the number of established connections to the server's port."""
    established = "01"
    local_addresses = set()
    for line in Path("/proc/net/tcp").read_text().splitlines()[1:]:
        _, local, remote, state, *_ = line.split()
        if remote.endswith(f":{bucket.server_port:04X}") and state == established:
            local_addresses.add(local)
    return len(local_addresses)


def test_close_ends_the_connections_and_the_backend_stays_usable(bucket):
    backends = Backends(RealDisk())
    backend = backends.backend(LOCATION)
    backends.close()  # before the first request

    for _ in range(2):
        assert backend.read("a").data == b"data"
        assert backend.read("missing") is None
        assert count_connections(bucket) == 1

        backends.close()
        assert count_connections(bucket) == 0
