"""The OpenAPI document at GET /openapi.json is valid, and a real node behaves as it says.

Each test fetches the document through `web`, an HTTP client of a single node (see conftest.py). As in
OpenAPI, an *operation* is one method on one path.
"""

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

# The ids of the operations that read or write rows, as opposed to the administrative ones.
DATA_OPERATIONS = {route.name for route in routes_of(KvRoutes, FindRoutes, QueryRoutes)}


def matches_template(path: str, template: str) -> bool:
    """Return whether a path fits a template such as /kv/{table}/{key}. Only a key may contain slashes."""
    pattern = re.sub(r"\{\w+\}", "[^/]+", template.replace("{key}", ".+"))
    return re.fullmatch(pattern, path) is not None


def body_schema(operation: dict[str, Any]) -> dict[str, Any]:
    return operation["requestBody"]["content"]["application/json"]["schema"]


def query_parameters(operation: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the operation's query parameters by name."""
    return {
        parameter["name"]: parameter for parameter in operation["parameters"] if parameter["in"] == "query"
    }


class Document:
    """The parsed OpenAPI document `spec`, and its `operations` by (METHOD, path)."""

    def __init__(self, spec: dict[str, Any]) -> None:
        self.spec = spec
        self.operations: dict[tuple[str, str], dict[str, Any]] = {
            (method.upper(), path): operation
            for path, item in spec["paths"].items()
            for method, operation in item.items()
        }

    def operation_of(self, method: str, url: str) -> tuple[str, str]:
        """Return the (METHOD, path template) of the only operation that matches this URL."""
        path = url.partition("?")[0]
        if (method, path) in self.operations:
            return method, path

        [template] = [
            template
            for its_method, template in self.operations
            if its_method == method and matches_template(path, template)
        ]
        return method, template

    def check(self, schema: dict[str, Any], value: object) -> None:
        """Raise if the value does not match the schema, or has a key that a named schema lacks."""
        named = self.spec["components"]["schemas"]
        closed = {name: definition | {"additionalProperties": False} for name, definition in named.items()}
        root = {"$ref": "#/wanted", "wanted": schema, "components": {"schemas": closed}}
        Draft202012Validator(root).validate(value)

    def check_reply(self, operation: dict[str, Any], reply: Reply) -> None:
        """Assert that the document describes this reply: its status, headers, content type and body."""
        responses, shared = operation["responses"], self.spec["components"]["responses"]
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

    validate(document.spec, cls=OpenAPIV31SpecValidator)
    assert document.spec["info"]["version"] == neumann.__version__
    assert document.spec["servers"] == [{"url": "/"}]
    assert all(operation["summary"] for operation in document.operations.values())

    # The validator is not vacuous: it rejects a path whose placeholder is not declared.
    broken = document.spec | {"paths": {"/kv/{table}": {"get": {"operationId": "x", "responses": {}}}}}
    assert list(OpenAPIV31SpecValidator(broken).iter_errors())


def mismatched_routes(web: Web, document: Document) -> set[tuple[str, str]]:
    """Return the routes that are served but not documented, or documented but not served."""
    assert web.server is not None
    return {(route.method, route.plain_path) for route in web.server.routes.all} ^ set(document.operations)


async def test_the_document_has_every_route_and_no_other(web: Web) -> None:
    document = await document_of(web)
    assert mismatched_routes(web, document) == set()
    assert len(document.operations) > 30


async def test_an_undocumented_route_is_found(node_config: Config, monkeypatch: pytest.MonkeyPatch) -> None:
    """Checks the previous test: it notices `Planted`, an extra route that is not in the document."""
    monkeypatch.setattr(admin, "Routes", lambda *owners: Routes(*owners, Planted()))
    async with serving(node_config) as web:
        assert mismatched_routes(web, await document_of(web)) == {("POST", "/planted")}


def fill_placeholders(path: str) -> str:
    """Replace each placeholder of a path template with "x"."""
    return re.sub(r"\{\w+\}", "x", path)


INVALID_VALUE_BY_TYPE: dict[str, str] = {"boolean": "maybe", "integer": "0", "number": "0"}


async def test_only_documented_parameters_are_accepted(web: Web) -> None:
    """Send each parameter of the API to each route.

    A route refuses those that it does not declare, before it does anything.
    """
    document = await document_of(web)
    all_names = {name for operation in document.operations.values() for name in query_parameters(operation)}
    assert all_names >= {"stale", "timeout_s", "wait", "limit", "cursor"}

    for (method, path), operation in document.operations.items():
        declared = query_parameters(operation)
        required = {name: "text" for name, parameter in declared.items() if parameter.get("required")}
        accepted_status = 409 if path == "/admin/changes" else 200  # This node has no repository.

        for name in sorted(all_names | {"unheard_of"}):
            # A string is always accepted. Other types get an invalid value, whose error names the parameter.
            declared_type = declared[name]["schema"]["type"] if name in declared else None
            value = INVALID_VALUE_BY_TYPE.get(declared_type, "text")
            reply = await web.request(
                method, f"{fill_placeholders(path)}?{urlencode(required | {name: value})}"
            )

            if name not in declared:
                assert reply.status == 400, path
                assert f"unknown parameter '{name}'" in reply.body["error"], path
            elif declared_type == "string":
                assert reply.status == accepted_status, (path, name)
            else:
                assert reply.status == 400, path
                assert reply.body["error"].startswith(f"{name} must be"), path


async def test_only_documented_keys_are_accepted(web: Web) -> None:
    """Send each body key of the API to each route, with a value of the wrong type.

    The error shows whether the route knows the key.
    """
    document = await document_of(web)
    bodies = {
        key: body_schema(operation).get("properties", {})
        for key, operation in document.operations.items()
        if "requestBody" in operation
    }
    posts_without_keys = [key for key in document.operations if key[0] == "POST" and not bodies.get(key)]
    assert posts_without_keys == []

    all_keys = {name for declared_keys in bodies.values() for name in declared_keys}
    for (method, path), declared_keys in bodies.items():
        if not declared_keys:  # any JSON value
            assert (method, path) == ("PUT", "/kv/{table}/{key}")
            continue
        for name in sorted(all_keys):
            # "params" and "where" accept an object, so they get a number.
            wrong_value = 1 if name in ("params", "where") else {"of": "no type"}
            reply = await web.request(method, fill_placeholders(path), {name: wrong_value})

            assert reply.status == 400, (path, name)
            expected = f"{name} must be" if name in declared_keys else f"unknown key '{name}'"
            assert reply.body["error"].startswith(expected), (path, name)


# At least one request for each operation: (method, URL, body, expected status). They run in this order, and
# {id} stands for the id of the snapshot that an earlier one has taken.
EXAMPLES: tuple[tuple[str, str, Any, int], ...] = (
    # Rows and queries.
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
    ("POST", "/export", {"tables": ["cities"], "prefix": "de/"}, 200),
    ("POST", "/query", {"sql": "SELECT key FROM cities", "rows_max": None, "params": []}, 200),
    ("PUT", "/kv/cities/bonn?expires_in=600", {"key": {"$bytes": "AA=="}, "population": 1}, 200),
    ("GET", "/kv/cities?limit=1", None, 200),
    ("GET", "/kv/empty", None, 200),
    ("POST", "/find/cities", {"order_by": "population", "kinds": {"population": "number"}, "limit": 1}, 200),
    ("POST", "/query", {"sql": "SELECT :a, NULL, 0.5, x'00'", "params": {"a": "text"}}, 200),
    ("POST", "/query", {"sql": "SELECT FROM"}, 400),
    ("POST", "/kv", {"ops": [{"check": {"table": "t", "key": key, "if_revision": 1}} for key in "ab"]}, 412),
    ("PUT", "/kv/t/large", "x" * 5000, 413),
    # The console, health and status.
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
    # Scrubs and snapshots.
    ("GET", "/admin/verify", None, 200),
    ("POST", "/admin/verify", {}, 202),
    ("POST", "/admin/snapshot", {"timeout_s": 30}, 200),
    ("POST", "/admin/snapshot?wait=false", {}, 202),
    ("GET", "/admin/snapshots", None, 200),
    ("GET", "/admin/snapshots/{id}", None, 200),
    ("GET", "/admin/snapshots/{id}/content", None, 200),
    ("GET", "/admin/snapshots/{id}/files/manifest", None, 200),
    ("POST", "/admin/snapshots/{id}/backed-up", None, 200),
    ("POST", "/admin/compact", {}, 200),
    # Pauses and restore points.
    ("POST", "/admin/writes/pause", {"max_s": 60, "reason": "an example"}, 200),
    ("PUT", "/kv/cities/ulm", 1, 503),
    ("POST", "/admin/writes/resume", None, 200),
    ("POST", "/admin/restore-points?wait=false", {"name": "here"}, 200),
    ("GET", "/admin/restore-points", None, 200),
    # These are refused, because this node has no archive, repository or configuration file.
    ("POST", "/admin/archive/flush", None, 409),
    ("POST", "/admin/backup", None, 409),
    ("POST", "/admin/archive/check?begin=false", None, 409),
    ("POST", "/admin/archive/stop", {"reason": "an example"}, 409),
    ("POST", "/admin/reload", None, 409),
    # Members.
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
    covered = set()
    snapshot_id = ""

    for method, url, body, status in EXAMPLES:
        key = document.operation_of(method, url)
        covered.add(key)
        operation = document.operations[key]
        if body is not None:
            document.check(body_schema(operation), body)

        reply = await web.request(method, url.replace("{id}", snapshot_id), body)
        assert reply.status == status, (method, url, reply.body)
        document.check_reply(operation, reply)
        if (method, url) == ("POST", "/admin/snapshot"):
            snapshot_id = reply.body["id"]

    assert covered == set(document.operations)


def schemas_in(part: object) -> Iterator[dict[str, Any]]:
    """Yield every schema that has a type, at any depth."""
    if isinstance(part, dict):
        if "type" in part:
            yield part
        part = list(part.values())
    if isinstance(part, list):
        for item in part:
            yield from schemas_in(item)


async def test_a_generator_finds_a_type_for_every_body(web: Web) -> None:
    """For a bare object or array, generators of client code declare a type that can hold nothing."""
    document = await document_of(web)
    for schema in schemas_in(document.spec):
        if "object" in schema["type"]:
            assert schema.get("properties") or schema["additionalProperties"]
        if "array" in schema["type"]:
            assert "items" in schema

    # The responses with rows have named schemas. Only `get_row` returns an arbitrary value.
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

    # The document declares exactly these request headers.
    documented = {
        (key, parameter["name"])
        for key, operation in document.operations.items()
        for parameter in operation["parameters"]
        if parameter["in"] == "header"
    }
    row_path, file_path = "/kv/{table}/{key}", "/admin/snapshots/{id}/files/{name}"
    write_headers = ("If-Match", "If-None-Match", "X-Neumann-Session", "X-Neumann-Writer")
    assert documented == {
        ((method, row_path), name) for method in ("PUT", "DELETE") for name in write_headers
    } | {
        (("GET", file_path), "Range"),
        (("GET", "/kv/{table}"), "Last-Event-ID"),
        (("GET", row_path), "If-None-Match"),
        (("POST", "/kv"), "X-Neumann-Session"),
        (("POST", "/kv"), "X-Neumann-Writer"),
        (("POST", "/export"), "X-Neumann-Packed-Rows"),  # test_export.py shows its effect.
    }

    # X-Neumann-Session: a repeated serial gets the same reply. A new serial runs the insert again, which
    # fails.
    session = (await web.request("POST", "/sessions", {"writer": "job"})).body["session"]
    insert = {"ops": [{"put": {"table": "t", "key": "once", "value": 1, "if_absent": True}}]}
    for serial, status in ((1, 200), (1, 200), (2, 412), (0, 400), ("x", 400)):
        sent = await web.request("POST", "/kv", insert, headers={"X-Neumann-Session": f"{session}/{serial}"})
        assert sent.status == status

    # If-None-Match and If-Match.
    await web.request("PUT", "/kv/t/k", 1)
    not_modified = await web.request("GET", "/kv/t/k", headers={"If-None-Match": "*"})
    document.check_reply(document.operations["GET", row_path], not_modified)
    for method, header in (("PUT", {"If-None-Match": "*"}), ("DELETE", {"If-Match": '"999"'})):
        refused = await web.request(method, "/kv/t/k", 2 if method == "PUT" else None, headers=header)
        assert refused.status == 412
        document.check_reply(document.operations[method, row_path], refused)

    # Range.
    snapshot_id = (await web.request("POST", "/admin/snapshot")).body["id"]
    path = f"/admin/snapshots/{snapshot_id}/files/manifest"
    part = await web.request("GET", path, headers={"Range": "bytes=0-3"})
    assert part.status == 206
    document.check_reply(document.operations["GET", file_path], part)


async def test_the_document_has_every_error(web: Web) -> None:
    document = await document_of(web)
    components = document.spec["components"]
    classes = all_error_classes()
    assert components["schemas"]["Error"]["properties"]["code"]["enum"] == sorted(classes)

    # The description of each shared response lists the error codes that have its status.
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

        with_token = {"Authorization": "Bearer s3cret"}
        document = Document((await web.request("GET", "/openapi.json", headers=with_token)).body)
        assert document.spec["security"] == [{"token": []}, {}]
        assert document.spec["components"]["securitySchemes"]["token"]["scheme"] == "bearer"

        for (method, path), operation in document.operations.items():
            reply = await web.request(method, fill_placeholders(path))
            needs_token = operation.get("security") != []
            assert (reply.status == 401) == needs_token, path
            assert ("401" in operation["responses"]) == needs_token, path


async def test_no_default_of_the_query_overrides_the_body(web: Web) -> None:
    """Bug: a generated client sends every default of the query, so the body's `timeout_s` had no effect."""
    in_query_and_body = []
    for operation in (await document_of(web)).operations.values():
        if "requestBody" in operation:
            keys = body_schema(operation).get("properties", {})
            in_query_and_body += [
                parameter for parameter in operation["parameters"] if parameter["name"] in keys
            ]

    assert "timeout_s" in {parameter["name"] for parameter in in_query_and_body}
    assert [parameter for parameter in in_query_and_body if "default" in parameter["schema"]] == []
