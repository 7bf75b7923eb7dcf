"""GET /openapi.json of a real node: the server does what the document says."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import pytest
from jsonschema import Draft202012Validator
from openapi_spec_validator import OpenAPIV31SpecValidator, validate

import neumann
from neumann.config import Config, SecurityConfig
from neumann.errors import all_error_classes
from neumann.server import admin
from neumann.server.find import FindRoutes
from neumann.server.kv import KvRoutes
from neumann.server.query import QueryRoutes
from neumann.server.routes import Routes, routes_of
from tests.server.conftest import Planted, Reply, Web, serving

pytestmark = pytest.mark.integration

DATA_OPERATIONS = {route.name for route in routes_of(KvRoutes, FindRoutes, QueryRoutes)}


class Document:
    """The document, and its operations by (METHOD, path)."""

    def __init__(self, read: dict[str, Any]) -> None:
        self.read = read
        self.operations: dict[tuple[str, str], dict[str, Any]] = {
            (method.upper(), path): operation
            for path, item in read["paths"].items()
            for method, operation in item.items()
        }

    def operation_of(self, method: str, url: str) -> tuple[str, str]:
        """The only operation whose path matches this one."""
        path = url.partition("?")[0]
        plain = [key for key in self.operations if key == (method, path)]
        slashes = {"key": ".+"}
        matching = plain or [
            key
            for key in self.operations
            if key[0] == method
            and re.fullmatch(re.sub(r"\{(\w+)\}", lambda m: slashes.get(m[1], "[^/]+"), key[1]), path)
        ]
        [only] = matching
        return only

    def check(self, schema: dict[str, Any], value: object) -> None:
        """Raises if the value does not match the schema, or has a key that a named schema lacks."""
        named = self.read["components"]["schemas"]
        closed = {name: one | {"additionalProperties": False} for name, one in named.items()}
        root = {"$ref": "#/wanted", "wanted": schema, "components": {"schemas": closed}}
        Draft202012Validator(root).validate(value)

    def check_reply(self, operation: dict[str, Any], reply: Reply) -> None:
        """The document has the status of this response, and its type and schema match."""
        responses, shared = operation["responses"], self.read["components"]["responses"]
        status = str(reply.status)
        declared = responses.get(status) or shared[status]
        if "$ref" in declared:
            declared = shared[declared["$ref"].rpartition("/")[2]]
        if reply.status < 400 and operation["operationId"] in DATA_OPERATIONS:
            sent = {name for name in reply.headers if name == "etag" or name.startswith("x-neumann-")}
            assert sent == {name.lower() for name in declared["headers"]}
        if reply.status == 304:
            assert "content" not in declared
            assert not reply.body
            return
        content_type = reply.headers["content-type"].partition(";")[0]
        self.check(declared["content"][content_type]["schema"], reply.body)


async def document_of(web: Web) -> Document:
    reply = await web.request("GET", "/openapi.json")
    assert (reply.status, reply.headers["content-type"]) == (200, "application/json")
    return Document(reply.body)


async def test_the_document_is_valid_openapi(web: Web) -> None:
    document = await document_of(web)
    validate(document.read, cls=OpenAPIV31SpecValidator)
    assert document.read["info"]["version"] == neumann.__version__
    assert document.read["servers"] == [{"url": "/"}]
    assert all(operation["summary"] for operation in document.operations.values())
    broken = document.read | {"paths": {"/kv/{table}": {"get": {"operationId": "x", "responses": {}}}}}
    assert list(OpenAPIV31SpecValidator(broken).iter_errors())


def differences(web: Web, document: Document) -> set[tuple[str, str]]:
    """Routes that are served and not documented, or the other way round."""
    assert web.server is not None
    return {(route.method, route.plain_path) for route in web.server.routes.all} ^ set(document.operations)


async def test_the_document_has_every_route_and_no_other(web: Web) -> None:
    document = await document_of(web)
    assert differences(web, document) == set()
    assert len(document.operations) > 30


async def test_an_undocumented_route_is_found(node_config: Config, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin, "Routes", lambda *owners: Routes(*owners, Planted()))
    async with serving(node_config) as web:
        assert differences(web, await document_of(web)) == {("POST", "/planted")}


def filled(path: str) -> str:
    """A path with a value for each of its placeholders."""
    return re.sub(r"\{\w+\}", "x", path)


INVALID: dict[str, str] = {"boolean": "maybe", "integer": "0", "number": "0"}


async def test_only_documented_parameters_are_accepted(web: Web) -> None:
    """A route refuses parameters that it does not name, also those of other routes, before it does
    anything."""
    document = await document_of(web)
    queries = {
        key: {each["name"]: each["schema"] for each in operation["parameters"] if each["in"] == "query"}
        for key, operation in document.operations.items()
    }
    everywhere = {name for known in queries.values() for name in known}
    assert everywhere >= {"stale", "timeout_s", "wait", "limit", "cursor"}
    for (method, path), known in queries.items():
        parameters = document.operations[method, path]["parameters"]
        required = {
            each["name"]: "text" for each in parameters if each["in"] == "query" and each.get("required")
        }
        accepted = 409 if path == "/admin/changes" else 200  # This node has no repository.
        for name in sorted(everywhere | {"unheard_of"}):
            value = INVALID.get(known.get(name, {}).get("type"), "text")
            reply = await web.request(method, f"{filled(path)}?{urlencode(required | {name: value})}")
            if name not in known:
                assert reply.status == 400 and f"unknown parameter '{name}'" in reply.body["error"], path
            elif known[name]["type"] == "string":
                assert reply.status == accepted, (path, name)
            else:
                assert reply.status == 400 and reply.body["error"].startswith(f"{name} must be"), path


async def test_only_documented_keys_are_accepted(web: Web) -> None:
    document = await document_of(web)
    bodies = {
        key: operation["requestBody"]["content"]["application/json"]["schema"].get("properties", {})
        for key, operation in document.operations.items()
        if "requestBody" in operation
    }
    assert [key for key in document.operations if key[0] == "POST" and not bodies.get(key)] == []
    everywhere = {name for known in bodies.values() for name in known}
    for (method, path), known in bodies.items():
        if not known:  # any JSON value
            assert (method, path) == ("PUT", "/kv/{table}/{key}")
            continue
        for name in sorted(everywhere):
            reply = await web.request(
                method, filled(path), {name: {"of": "no type"} if name not in ("params", "where") else 1}
            )
            assert reply.status == 400, (path, name)
            expected = f"{name} must be" if name in known else f"unknown key '{name}'"
            assert reply.body["error"].startswith(expected), (path, name)


# One request for each operation, in this order, as curl would send it: method, URL, body, status. {id} is the
# snapshot's.
EXAMPLES: tuple[tuple[str, str, Any, int], ...] = (
    ("PUT", "/kv/cities/" + quote("de/berlin"), {"population": 3_426_354}, 200),
    ("PUT", "/kv/cities/ulm?timeout_s=5", None, 400),
    ("GET", "/kv/cities/de/berlin?stale=false", None, 200),
    ("GET", "/kv/cities/absent", None, 404),
    ("GET", "/kv", None, 200),
    ("GET", "/kv/cities?prefix=de/&limit=10&reverse=true", None, 200),
    (
        "POST",
        "/kv",
        {
            "ops": [
                {"put": {"table": "t", "key": "k", "value": None, "if_absent": True}},
                {"check": {"table": "cities", "key": "de/berlin", "if_value": {"population": 3_426_354}}},
                {"delete": {"table": "t", "key": "absent"}},
            ]
        },
        200,
    ),
    ("DELETE", "/kv/t/k", None, 200),
    ("POST", "/sessions", {"writer": "import"}, 200),
    ("GET", "/admin/changes/progress", None, 200),
    ("POST", "/find/cities", {"order_by": "population", "cursor": None}, 200),
    ("POST", "/count/cities", {"where": {"population": 1}}, 200),
    ("POST", "/query", {"sql": "SELECT key FROM cities", "rows_max": None, "params": []}, 200),
    ("PUT", "/kv/cities/bonn?expires_in=600", {"key": {"$bytes": "AA=="}, "population": 1}, 200),
    ("GET", "/kv/cities?limit=1", None, 200),
    ("GET", "/kv/empty", None, 200),
    ("POST", "/find/cities", {"order_by": "population", "kinds": {"population": "number"}, "limit": 1}, 200),
    ("POST", "/query", {"sql": "SELECT :a, NULL, 0.5, x'00'", "params": {"a": "text"}}, 200),
    ("POST", "/query", {"sql": "SELECT FROM"}, 400),
    ("POST", "/kv", {"ops": [{"check": {"table": "t", "key": key, "if_revision": 1}} for key in "ab"]}, 412),
    ("PUT", "/kv/t/large", "x" * 5000, 413),
    ("GET", "/", None, 200),
    ("GET", "/health", None, 200),
    ("GET", "/health/live", None, 200),
    ("GET", "/health/ready", None, 200),
    ("GET", "/metrics", None, 200),
    ("GET", "/openapi.json", None, 200),
    ("GET", "/admin/cluster", None, 200),
    ("GET", "/admin/status", None, 200),
    ("GET", "/admin/stats", None, 200),
    ("GET", "/admin/jobs?queue=mail", None, 200),
    ("GET", "/admin/archive", None, 200),
    ("GET", "/admin/log/points/1-1-1", None, 200),
    ("GET", "/admin/backups", None, 200),
    ("GET", "/admin/changes?table=cities&since=1", None, 409),
    ("GET", "/admin/verify", None, 200),
    ("POST", "/admin/verify", {}, 202),
    ("POST", "/admin/snapshot", {"timeout_s": 30}, 200),
    ("POST", "/admin/snapshot?wait=false", {}, 202),
    ("GET", "/admin/snapshots", None, 200),
    ("GET", "/admin/snapshots/{id}", None, 200),
    ("GET", "/admin/snapshots/{id}/content", None, 200),
    ("GET", "/admin/snapshots/{id}/files/manifest", None, 200),
    ("POST", "/admin/compact", {}, 200),
    ("POST", "/admin/writes/pause", {"max_s": 60, "reason": "an example"}, 200),
    ("PUT", "/kv/cities/ulm", 1, 503),
    ("POST", "/admin/writes/resume", None, 200),
    ("POST", "/admin/restore-points?wait=false", {"name": "here"}, 200),
    ("GET", "/admin/restore-points", None, 200),
    ("POST", "/admin/archive/flush", None, 409),
    ("POST", "/admin/backup", None, 409),
    ("POST", "/admin/archive/check?begin=false", None, 409),
    ("POST", "/admin/archive/stop", {"reason": "an example"}, 409),
    ("POST", "/admin/reload", None, 409),
    ("POST", "/admin/leader/transfer", {"to": "n1"}, 200),
    ("GET", "/admin/members", None, 200),
    ("POST", "/admin/members", {"id": "n9", "address": "127.0.0.1:9", "learner": True}, 200),
    ("POST", "/admin/members/n9/promote", None, 409),
    ("DELETE", "/admin/members/n9", {}, 200),
    ("POST", "/admin/rejoin", {"data_dir": "/another"}, 400),
)


async def test_an_example_of_each(web: Web) -> None:
    """Each request and each response match the document."""
    document = await document_of(web)
    seen, snapshot = set(), ""
    for method, url, body, status in EXAMPLES:
        key = document.operation_of(method, url)
        seen.add(key)
        operation = document.operations[key]
        if body is not None:
            sent = operation["requestBody"]["content"]["application/json"]["schema"]
            document.check(sent, body)
        reply = await web.request(method, url.replace("{id}", snapshot), body)
        assert reply.status == status, (method, url, reply.body)
        document.check_reply(operation, reply)
        if (method, url) == ("POST", "/admin/snapshot"):
            snapshot = reply.body["id"]
    assert seen == set(document.operations)


def schemas_in(part: object) -> Iterator[dict[str, Any]]:
    """Every schema with a type, at any depth."""
    if isinstance(part, dict):
        if "type" in part:
            yield part
        part = list(part.values())
    if isinstance(part, list):
        for item in part:
            yield from schemas_in(item)


async def test_a_generator_finds_a_type_for_every_body(web: Web) -> None:
    """For a bare object or array, generators declare a type that can hold nothing."""
    document = await document_of(web)
    for schema in schemas_in(document.read):
        assert "object" not in schema["type"] or schema.get("properties") or schema["additionalProperties"]
        assert "array" not in schema["type"] or "items" in schema
    for operation in document.operations.values():
        if operation["operationId"] in DATA_OPERATIONS - {"get_row"}:
            [content] = operation["responses"]["200"]["content"].values()
            assert "$ref" in content["schema"], operation["operationId"]


async def test_the_warnings_of_a_query_match_the_document(web: Web) -> None:
    document = await document_of(web)
    await web.request("PUT", "/kv/t/k", {"key": "a field with the name of a column"})
    reply = await web.request("POST", "/query", {"sql": "SELECT key FROM t"})
    assert reply.body["warnings"]
    document.check_reply(document.operations["POST", "/query"], reply)


async def test_the_events_of_a_watch_match_the_document(web: Web) -> None:
    document = await document_of(web)
    async with web.session.get(f"{web.url}/kv/t?watch=true&start=a&stop=z") as stream:
        await web.request("PUT", "/kv/t/k", [1])
        await web.request("DELETE", "/kv/t/k")
        for has_value in (True, False):
            await stream.content.readuntil(b"data: ")
            change = json.loads(await stream.content.readline())
            document.check({"$ref": "#/components/schemas/Change"}, change)
            assert ("value" in change) == has_value


async def test_documented_headers_have_an_effect(web: Web) -> None:
    document = await document_of(web)
    named = {
        (key, each["name"])
        for key, operation in document.operations.items()
        for each in operation["parameters"]
        if each["in"] == "header"
    }
    row, file = "/kv/{table}/{key}", "/admin/snapshots/{id}/files/{name}"
    of_writes = ("If-Match", "If-None-Match", "X-Neumann-Session", "X-Neumann-Writer")
    assert named == {((method, row), name) for method in ("PUT", "DELETE") for name in of_writes} | {
        (("GET", file), "Range"),
        (("GET", "/kv/{table}"), "Last-Event-ID"),
        (("GET", row), "If-None-Match"),
        (("POST", "/kv"), "X-Neumann-Session"),
        (("POST", "/kv"), "X-Neumann-Writer"),
    }
    session = (await web.request("POST", "/sessions", {"writer": "job"})).body["session"]
    insert = {"ops": [{"put": {"table": "t", "key": "once", "value": 1, "if_absent": True}}]}
    for serial, status in ((1, 200), (1, 200), (2, 412), (0, 400), ("x", 400)):
        sent = await web.request("POST", "/kv", insert, headers={"X-Neumann-Session": f"{session}/{serial}"})
        assert sent.status == status
    await web.request("PUT", "/kv/t/k", 1)
    known = await web.request("GET", "/kv/t/k", headers={"If-None-Match": "*"})
    document.check_reply(document.operations["GET", row], known)
    for method, header in (("PUT", {"If-None-Match": "*"}), ("DELETE", {"If-Match": '"999"'})):
        refused = await web.request(method, "/kv/t/k", 2 if method == "PUT" else None, headers=header)
        assert refused.status == 412
        document.check_reply(document.operations[method, row], refused)
    snapshot_id = (await web.request("POST", "/admin/snapshot")).body["id"]
    path = f"/admin/snapshots/{snapshot_id}/files/manifest"
    part = await web.request("GET", path, headers={"Range": "bytes=0-3"})
    assert part.status == 206
    document.check_reply(document.operations["GET", file], part)


async def test_the_document_has_every_error(web: Web) -> None:
    document = await document_of(web)
    components = document.read["components"]
    classes = all_error_classes()
    assert components["schemas"]["Error"]["properties"]["code"]["enum"] == sorted(classes)
    documented = {
        (int(status), code)
        for status, response in components["responses"].items()
        if status != "default"
        for code in response["description"].split(", ")
    }
    assert documented == {(error.http_status, code) for code, error in classes.items()}


async def test_routes_need_the_token_as_documented(node_config: Config, tmp_path: Path) -> None:
    """The token protects the document itself too."""
    config = replace(node_config, security=SecurityConfig(token_file=str(tmp_path / "token")))
    async with serving(config) as web:
        assert (await web.request("GET", "/openapi.json")).status == 401
        right = {"Authorization": "Bearer s3cret"}
        document = Document((await web.request("GET", "/openapi.json", headers=right)).body)
        assert document.read["security"] == [{"token": []}, {}]
        assert document.read["components"]["securitySchemes"]["token"]["scheme"] == "bearer"
        for (method, path), operation in document.operations.items():
            reply = await web.request(method, filled(path))
            is_open = operation.get("security") == []
            assert (reply.status == 401) == ("401" in operation["responses"]) == (not is_open), path


async def test_no_default_of_the_query_overrides_the_body(web: Web) -> None:
    """Bug: a generated client sends every default of the query, so the body's `timeout_s` had no effect."""
    in_both = []
    for operation in (await document_of(web)).operations.values():
        if body := operation.get("requestBody"):
            keys = body["content"]["application/json"]["schema"].get("properties", {})
            in_both += [one for one in operation["parameters"] if one["name"] in keys]
    assert "timeout_s" in {one["name"] for one in in_both}
    assert [one for one in in_both if "default" in one["schema"]] == []
