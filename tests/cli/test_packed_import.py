"""`import` keeps its packed rows in a temporary file, and sends them to `POST /kv` as MessagePack.

The tests share one running `server`, against which `online(*words)` runs `neumann-admin`.
"""

import json
import subprocess

import pytest

from neumann.cli.http_client import Endpoint
from neumann.errors import BadInput, StorageFailed
from neumann.format.command import (
    PUT,
    batch,
    encode,
    encode_batch,
    encode_in_session,
    encode_open,
    pack_value,
)
from neumann.format.rpc import PACKED_BATCH
from tests.support.cluster import BIN

pytestmark = pytest.mark.integration

PUT_ROW = PUT, "malformed", "k", None, pack_value(1)


def tables(online):
    ended = online("tables")
    assert ended.code == 0, ended.err
    return ended.out.split()


def test_a_full_temporary_disk_stops_an_import_before_its_first_write(server, online, tmp_path):
    file = tmp_path / "rows.jsonl"
    # SQLite keeps 2 MB of these 5 MB in memory.
    file.write_text(
        "".join(json.dumps({"key": str(key), "value": "x" * 50_000}) + "\n" for key in range(100))
    )
    words = ["--admin", server.admin_url, "import", file, "--table", "spilled"]
    # The limit on the size of files is in blocks of 512 bytes.
    limited = ["sh", "-c", 'ulimit -f 1000 && exec "$@"', "sh", BIN / "neumann-admin"]

    ended = subprocess.run([*limited, *words], capture_output=True, text=True, check=False)

    assert ended.returncode == StorageFailed.exit_code
    assert "TMPDIR" in ended.stderr
    assert "spilled" not in tables(online)


@pytest.mark.parametrize(
    "body",
    [
        pytest.param(b'{"ops": []}', id="JSON"),
        pytest.param(encode_open(), id="another command"),
        pytest.param(encode_in_session(batch([PUT_ROW]), 1, 1), id="its own session"),
        pytest.param(encode(batch(7)), id="no array"),
        pytest.param(encode_batch([PUT_ROW, 7]), id="no operation"),
        pytest.param(encode_batch([(*PUT_ROW[:4], b"\xc1")]), id="an invalid value"),
    ],
)
def test_a_malformed_packed_batch_writes_nothing(body, server, online):
    with pytest.raises(BadInput):
        Endpoint(server.admin_url, timeout_s=30).request(
            "POST", "/kv", body=body, headers={"Content-Type": PACKED_BATCH}
        )

    assert "malformed" not in tables(online)
