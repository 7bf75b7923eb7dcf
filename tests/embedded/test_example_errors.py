"""The services in docs/examples/web log the text of a store's error, and give their caller only its code.

Bug: they sent the text, with its paths, peers and restore commands, to anonymous callers.
"""

import asyncio
import json
import runpy

import pytest

from neumann.errors import Unavailable
from tests.support.pages import DOCS
from tests.support.repositories import created

pytestmark = pytest.mark.integration

EXAMPLES = sorted((DOCS / "examples/web").glob("*.py"))


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda path: path.stem)
def test_a_caller_gets_only_the_code(example, tmp_path, monkeypatch, caplog):
    environ = {
        "DATA_DIR": tmp_path / "data",
        "BACKUPS": created(tmp_path / "backups"),
        "CERTS": tmp_path,
        "NODE_ID": "a",
        "PEERS": "a=127.0.0.1:7878",  # The FastAPI examples open their store only when they are served.
    }
    for name, value in environ.items():
        monkeypatch.setenv(name, str(value))
    service = runpy.run_path(str(example))
    error = Unavailable("no leader", remedy="restore /srv/private/data")

    if example.stem == "flask_service":
        service["opened"].result(60).close()
        body, status, _ = service["store_error"](error)
    else:
        response = asyncio.run(service["store_error"](None, error))
        body, status = json.loads(response.body), response.status_code

    assert (status, body) == (503, {"error": "unavailable"})
    assert "/srv/private/data" in caplog.text
