"""An S3 backend ends its connections itself. The garbage collector would, but perhaps much later."""

from pathlib import Path

import pytest

from neumann.backends.router import Backends
from neumann.env.disk import RealDisk
from tests.support.bucket import LOCATION, serving

pytestmark = pytest.mark.integration


@pytest.fixture
def bucket(tmp_path, monkeypatch):
    (tmp_path / "a").write_bytes(b"data")
    with serving(tmp_path) as served:
        for name, value in served.environ.items():
            monkeypatch.setenv(name, value)
        yield served


def connections(bucket):
    """The established connections to its port."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return len({row[1] for row in rows if row[2].endswith(f":{bucket.server_port:04X}") and row[3] == "01"})


def test_close_ends_the_connections_and_the_backend_stays_usable(bucket):
    backends = Backends(RealDisk())
    backend = backends.backend(LOCATION)
    backends.close()  # before the first request
    for _ in range(2):
        assert backend.read("a").data == b"data"
        assert backend.read("missing") is None
        assert connections(bucket) == 1
        backends.close()
        assert connections(bucket) == 0
