"""Every key that the configured limit allows works in every command.

`online(*words)` runs `neumann-admin` against the `server` below.
"""

import json

import pytest

from neumann.errors import NotFound
from neumann.format.limits import KEY_BYTES_MAX
from tests.support.cli import Server

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """A running server with the highest possible limit for keys."""
    server = Server(tmp_path_factory.mktemp("server"))
    server.config.write_text(f"{server.config.read_text()}\n[limits]\nkey_bytes_max = {KEY_BYTES_MAX}\n")
    with server.running("--bootstrap"):
        yield server


def keys_of(ended):
    """Return the keys in the JSON lines that a successful command has printed."""
    assert ended.code == 0, ended.err[:300]
    return [json.loads(line)["key"] for line in ended.out.splitlines()]


@pytest.mark.parametrize("stem", ["k" * 8999, "京" * (KEY_BYTES_MAX // 3)], ids=["9000 bytes", "the limit"])
def test_one_row(online, stem):
    """A character outside ASCII triples in a URL."""
    key = f"{stem}a"
    table = f"one {len(stem)}"
    since = online("put", table, "first", "0", "--format", "json").json["revision"]

    assert online("put", table, key, "1", "--expires-in", "3600").code == 0
    assert online("get", table, key).json == 1

    bounds = ("--prefix", stem, "--start", key, "--stop", f"{stem}b")
    assert keys_of(online("scan", table, *bounds, "--format", "json")) == [key]
    assert keys_of(online("watch", table, "--prefix", key, "--since", since, "--limit", "1")) == [key]
    assert keys_of(online("export", table, "--prefix", key)) == [key]
    assert online("query", f'SELECT MAX(key) FROM "{table}"', "--format", "json").json["rows"] == [[key]]

    assert online("delete", table, key).code == 0
    assert online("get", table, key).code == NotFound.exit_code


@pytest.mark.release("procedures")
def test_more_rows_than_fit_in_a_page_or_a_request(online, tmp_path):
    name = "rows.csv"
    # One row more than a page of 1000, with 17 MB of keys in all.
    keys = [f"{'k' * 17_000}{number:04}" for number in range(1001)]
    lines = "".join(f'{{"key": "{key}", "value": 1}}\n' for key in keys)

    assert online("import", "-", "--table", name, stdin=lines.encode()).code == 0
    assert keys_of(online("scan", name, "--prefix", keys[0][:-4], "--format", "json")) == keys
    assert online("export", name, "--output", tmp_path / name, "--format", "json").json["rows"] == len(keys)
    assert online("delete-all", name, "--yes", "--format", "json").json == {"deleted": len(keys)}
    assert online("import", tmp_path / name, "--table", name, "--format", "json").json["written"] == len(keys)
