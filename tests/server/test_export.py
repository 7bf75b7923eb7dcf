"""POST /export streams several tables from one state, on a real node."""

import base64
import json
from contextlib import AsyncExitStack

import msgpack
import pytest

from neumann.node.reads import exports
from tests.server.conftest import Web
from tests.support.polling import until

pytestmark = pytest.mark.integration


def pages_in(stream: str) -> list[tuple[str, list[object], bool]]:
    """Return the table, the values and `is_last` of each page."""
    pages = [
        json.loads(line.removeprefix("data: ")) for line in stream.splitlines() if line.startswith("data")
    ]
    return [(page["table"], [row["value"] for row in page["rows"]], page["is_last"]) for page in pages]


async def test_each_table_has_a_last_page(web: Web, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exports, "_PAGE_ROWS", 2)
    for value, key in enumerate(["a1", "a2", "a3", "b1"]):
        await web.request("PUT", f"/kv/t/{key}", value)

    reply = await web.request("POST", "/export", {"tables": ["t", "empty"], "prefix": "a"})

    expected = [("neumann_expiry", [], True), ("t", [0, 1], False), ("t", [2], True), ("empty", [], True)]
    assert pages_in(reply.body) == expected


async def test_with_its_header_a_page_has_packed_rows(web: Web) -> None:
    revision = (await web.request("PUT", "/kv/t/k", {"Fläche": 119})).body["revision"]

    headers = {"X-Neumann-Packed-Rows": "true"}
    async with web.session.post(f"{web.url}/export", json={"tables": ["t"]}, headers=headers) as response:
        last_page = json.loads((await response.text()).rpartition("data: ")[2])

    [(key, packed, row_revision, _)] = msgpack.unpackb(base64.b64decode(last_page["rows"]))
    assert (key, msgpack.unpackb(packed), row_revision) == ("k", {"Fläche": 119}, revision)


async def test_later_pages_lack_later_writes(web: Web) -> None:
    await web.request("PUT", "/kv/t/k", "old")

    async with web.node.exports.open(["t"], "") as pages:
        await web.request("PUT", "/kv/t/later", "new")
        await web.request("DELETE", "/kv/t/k")
        assert (await web.request("POST", "/admin/compact", {})).status == 200

        assert [key async for _, page in pages for key, *_ in page.rows] == ["k"]


@pytest.mark.parametrize("body", [{"tables": ["t"], "prefix": ""}, {"tables": [1]}, {"tables": [""]}, {}])
async def test_an_invalid_request_is_refused(web: Web, body: object) -> None:
    assert (await web.request("POST", "/export", body)).status == 400


async def test_exports_are_limited_until_one_ends(web: Web) -> None:
    async with AsyncExitStack() as stack:
        for _ in range(exports.EXPORTS_MAX):
            await stack.enter_async_context(web.node.exports.open(["t"], ""))
        assert (await web.request("POST", "/export", {"tables": ["t"]})).body["code"] == "back_pressure"

    assert (await web.request("POST", "/export", {"tables": ["t"]})).status == 200


async def test_a_reader_that_leaves_ends_its_export(web: Web) -> None:
    await web.request("PUT", "/kv/t/k", "x" * 4000)
    endless = {"tables": ["t"] * 50_000}  # 200 MB, which no socket buffers

    async with web.session.post(f"{web.url}/export", json=endless) as response:
        await response.content.readline()
        assert web.node.exports._running == 1
        response.close()

    await until(lambda: web.node.exports._running == 0, "the export has ended")
