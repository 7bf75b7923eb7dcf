"""A bucket on a server with prepared responses."""

import threading

import pytest

from tests.backends.scripted_s3 import Request, Store
from tests.support import remotes
from tests.support.environment import environment

LOCATION = f"s3://{remotes.BUCKET}"


@pytest.fixture
def store():
    with Store(("127.0.0.1", 0), Request) as server, environment(remotes.Store(server.server_port).environ):
        server.reset()
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.shutdown()
