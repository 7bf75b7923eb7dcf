"""The session or the name under which a write over HTTP enters the log."""

from __future__ import annotations

import asyncio
import io
import json
from dataclasses import replace

import pytest

from neumann.config import LimitsConfig, SecurityConfig
from neumann.format import command
from neumann.format.limits import COMMAND_BYTES_MAX, VALUE_BYTES_MAX
from neumann.format.naming import read_naming
from tests.server.conftest import Web, serving
from tests.support.cluster import BIN, must


def name_at(web: Web, index: int) -> str | None:
    """Return the name of an entry's session."""
    log = {}
    for frame, _ in web.node.replica.applier.changes._frames:
        log.update(enumerate(command.decode_body(frame.body), frame.header.first_index))
    session = command.session_in(log[index])
    return dict(filter(None, map(read_naming, log.values())))[session].name if session else None


async def name_for(web: Web, *headers: bytes) -> str | None:
    """Write with exactly these header lines, and return the name of that write."""
    host, _, port = web.node.config.node.admin_listen.rpartition(":")
    reader, writer = await asyncio.open_connection(host.strip("[]"), port)
    writer.write(b"\r\n".join([b"DELETE /kv/t/k HTTP/1.1", b"Host: localhost", *headers, b"", b""]))
    head, body = await reader.readuntil(b"\r\n\r\n"), await reader.readline()
    writer.close()
    assert head.startswith(b"HTTP/1.1 200"), body
    return name_at(web, json.loads(body)["revision"])


async def test_any_user_agent_gives_a_name(web):
    products = {
        b"curl/7.88.1": "curl",
        b"Mozilla/5.0 (X11; Linux x86_64)": "Mozilla",
        b"Apache HttpClient": "Apache",
        b"": "unknown",
        b"/": "unknown",
        b"@acme/billing/1.0": "acme",
        b"a:b@alice": "a_b",
        b"caf\xc3\xa9\xff\xe2\x80\xae": "café__",
        b"x" * 5000: "x" * 30,
    }
    for agent, product in products.items():
        assert await name_for(web, b"User-Agent: " + agent) == f"http/{product}@127.0.0.1"
    assert await name_for(web) == "http/unknown@127.0.0.1"


async def test_a_name_is_the_same_in_utf_8_and_in_latin_1(web):
    for encoding in ("utf-8", "latin-1"):
        assert await name_for(web, "X-Neumann-Writer: Aufräumen".encode(encoding)) == "Aufräumen"


async def test_a_header_that_names_no_session_keeps_the_name(web):
    assert await name_for(web, b"X-Neumann-Session: 0/0", b"X-Neumann-Writer: job") == "job"


@pytest.mark.integration
async def test_the_command_line_writes_under_its_own_name(web):
    await asyncio.to_thread(must, [BIN / "neumann-admin", "put", "t", "k", "1", "--admin", web.url])
    _, revision, _ = await web.node.get("t", "k")
    assert name_at(web, revision) == "http/neumann-admin@127.0.0.1"


@pytest.mark.usefixtures("ipv6")
async def test_an_ipv6_address_gives_a_name(node_config):
    listen = node_config.node.admin_listen.replace("127.0.0.1", "[::1]")
    async with serving(replace(node_config, node=replace(node_config.node, admin_listen=listen))) as web:
        assert await name_for(web, b"User-Agent: curl/8") == "http/curl@__1"


async def test_a_session_precedes_a_name_and_a_name_precedes_a_token(node_config, tmp_path):
    security = SecurityConfig(token_file=str(tmp_path / "token"))
    async with serving(replace(node_config, security=security)) as web:
        web.session.headers["Authorization"] = "Bearer s3cret"
        session = (await web.request("POST", "/sessions", {"writer": "shop"})).body["session"]
        headers = [b"Authorization: Bearer s3cret", b"User-Agent: curl/8"]
        assert await name_for(web, *headers) == "http/curl@token_file"
        headers.append("X-Neumann-Writer: Zoë's <job>".encode())
        assert await name_for(web, *headers) == "Zoë's <job>"
        assert await name_for(web, *headers, b"X-Neumann-Session: %d/1" % session) == "shop"


async def test_an_invalid_request_opens_no_session(web):
    names = ("", "a:1", "unnamed", "http/curl@alice", "x" * 101, "a\tb")
    requests = [
        *(("PUT", "/kv/t/k", 1, {"X-Neumann-Writer": name}) for name in names),
        ("PUT", "/kv/t/k", "x" * 5000, {}),
        *(("PUT", "/kv/t/k", 1, {"X-Neumann-Session": text}) for text in ("1", "1/0", "0/1")),
        ("DELETE", "/kv/t/%00", None, {}),
        ("DELETE", "/kv/t/k", None, {"If-Match": "x"}),
        ("POST", "/kv", {"ops": []}, {}),
        ("POST", "/kv", {"ops": [{"check": {"table": "t", "key": "k"}}]}, {}),
        ("POST", "/kv", {"ops": [{"delete": {"table": "t", "key": "\ud800"}}]}, {}),
        ("POST", "/sessions", {"writer": "x" * 100}, {}),
    ]
    for method, path, body, headers in requests:
        assert (await web.request(method, path, body, headers=headers)).status in (400, 413)
        assert len(web.node.replica.state.sessions) == 0, (method, path, headers)


@pytest.mark.integration
async def test_a_write_that_a_session_would_make_too_large_stays_unnamed(node_config):
    def size_of(values):
        return len(
            command.encode_batch([(command.PUT, "t", "k", None, command.pack_value(v)) for v in values])
        )

    values = ["x" * 2_500_000] * 3
    values[0] += "x" * (COMMAND_BYTES_MAX - size_of(values))
    body = json.dumps({"ops": [{"put": {"table": "t", "key": "k", "value": value}} for value in values]})
    async with serving(replace(node_config, limits=LimitsConfig(value_bytes_max=VALUE_BYTES_MAX))) as web:
        written = await web.request("POST", "/kv", io.BytesIO(body.encode()))
        assert name_at(web, written.body["revision"]) is None


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("PUT", "/kv/t/k", 2),
        ("PUT", "/kv/t/k?expires_in=600", 2),
        ("DELETE", "/kv/t/k", None),
        ("POST", "/kv", {"ops": [{"put": {"table": "t", "key": "k", "value": 2, "if_value": 1.0}}]}),
    ],
)
async def test_every_write_route_applies_a_resent_request_once(web, method, path, body):
    await web.request("PUT", "/kv/t/k", 1)
    session = (await web.request("POST", "/sessions", {"writer": "shop"})).body["session"]
    headers = {"X-Neumann-Session": f"{session}/1"}
    first = await web.request(method, path, body, headers=headers)
    await web.request("PUT", "/kv/t/k", "newer")
    second = await web.request(method, path, body, headers=headers)
    assert (first.status, second.status, second.body) == (200, 200, first.body)
    expired = await web.request(method, path, body, headers={"X-Neumann-Session": "999/1"})
    assert (expired.status, expired.body["code"]) == (409, "session_expired")
    assert (await web.request("GET", "/kv/t/k")).body == "newer"


async def test_a_client_that_uses_the_nodes_session_cannot_suppress_a_write(web):
    await web.request("PUT", "/kv/t/k", "first")
    [session] = web.node.replica.state.sessions.records()
    for serial in (1, 2):
        headers = {"X-Neumann-Session": f"{session.id}/{serial}"}
        assert (await web.request("PUT", "/kv/t/k", "mistaken", headers=headers)).status == 409
    await web.request("PUT", "/kv/t/k", "second")
    assert (await web.request("GET", "/kv/t/k")).body == "second"


async def test_a_serial_that_a_pause_used_up_does_not_ask_for_a_retry(web, monkeypatch):
    """A leader of release 0.8.0 lets a write follow a pause into the log."""
    session = (await web.request("POST", "/sessions", {"writer": "shop"})).body["session"]

    async def put(serial):
        response = await web.request(
            "PUT", "/kv/t/k", 1, headers={"X-Neumann-Session": f"{session}/{serial}"}
        )
        return response.status, response.body.get("code"), "retry-after" in response.headers

    await web.node.pause_writes()
    with monkeypatch.context() as patch:
        patch.setattr(web.node.replica, "write_gate", lambda: None)
        assert await put(1) == (409, "paused", False)
        assert (await web.request("PUT", "/kv/t/k", 1)).status == 503, (
            "without a session, a retry can succeed"
        )
    assert await put(2) == (503, "paused", True)
    await web.node.resume_writes()
    assert await put(1) == (409, "paused", False)
    assert (await web.request("GET", "/kv/t/k")).status == 404
    assert await put(2) == (200, None, False)
