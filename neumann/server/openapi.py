"""GET /openapi.json: the routes as an OpenAPI 3.1 document, generated from their declarations (routes.py).

It is the same for every node and configuration of a release. It leaves open what no declaration says: the
keys of a response, and which errors a route can return besides those that all routes share.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from typing import Any

from neumann import __version__
from neumann.errors import BadInput, Forbidden, NeumannError, TooLarge, Unauthorized, all_error_classes
from neumann.node.admin.inputs import Input, Schema
from neumann.server.access import ANYBODY
from neumann.server.routes import Route

_ABOUT = (
    "Any node takes any request. Every GET route also serves HEAD. A parameter or key that is not named "
    "here is refused. A key that is in a query and in a body is read from the query."
)
_SUCCESS = {
    200: "done",
    202: "started; it continues in the background",
    206: "the requested range",
    304: "the row is the one that the client has",
}
_ERROR_SCHEMA = {"$ref": "#/components/schemas/Error"}


def document(routes: Iterable[Route]) -> bytes:
    """The document, as JSON."""
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        paths.setdefault(route.plain_path, {})[route.method.lower()] = _operation(route)
    spec = {
        "openapi": "3.1.0",
        "info": {"title": "neumann", "version": __version__, "description": _ABOUT},
        "servers": [{"url": "/"}],
        "security": [{"token": []}, {}],
        "paths": paths,
        "components": {
            "securitySchemes": {"token": _TOKEN},
            "schemas": {"Error": _error()},
            "responses": dict(_shared_responses()),
        },
    }
    return (json.dumps(spec, indent=1) + "\n").encode()


_TOKEN = {
    "type": "http",
    "scheme": "bearer",
    "description": "A token of [security] tokens_file or token_file. Without either file, none is required.",
}


def _operation(route: Route) -> dict[str, Any]:
    operation: dict[str, Any] = {
        "operationId": route.name,
        "summary": route.text,
        "parameters": list(_parameters(route)),
        "responses": dict(_responses_of(route)),
    }
    if route.body:
        schema, needed = _body(route)
        operation["requestBody"] = {"required": needed, "content": {"application/json": {"schema": schema}}}
    if route.role == ANYBODY:
        operation["security"] = []
    return operation


def _parameters(route: Route) -> Iterator[dict[str, Any]]:
    for name, pattern in route.placeholders:
        slashes = pattern and re.fullmatch(pattern[1:], "a/b")
        parameter = {
            "name": name,
            "in": "path",
            "required": True,
            "schema": {"type": "string", "minLength": 1},
        }
        yield parameter | ({"description": "May hold slashes, encoded or not."} if slashes else {})
    for each in route.query:
        yield {"name": each.name, "in": "query", "required": each.needed, "schema": each.schema()}
    for header in route.headers:
        yield {"name": header.name, "in": "header", "description": header.text, "schema": {"type": "string"}}


def _body(route: Route) -> tuple[Schema, bool]:
    """The schema of a route's body, and whether a request needs a body."""
    if isinstance(route.body, Input):
        return route.body.schema(), True
    needed = [each.name for each in route.body if each.needed]
    schema: Schema = {
        "type": "object",
        "properties": {each.name: _key(each) for each in route.body},
        "additionalProperties": False,
    }
    return schema | ({"required": needed} if needed else {}), bool(needed)


def _key(of_body: Input) -> Schema:
    schema = of_body.schema()
    return {"anyOf": [schema, {"type": "null"}]} if of_body.takes_null else schema


def _responses_of(route: Route) -> Iterator[tuple[str, dict[str, Any]]]:
    content = {route.returns.content_type: {"schema": route.returns.schema}}
    for status in route.statuses:
        yield str(status), {"description": _SUCCESS[status], "content": content}
    shared: list[type[NeumannError]] = [BadInput]
    if route.role != ANYBODY:
        shared += [Unauthorized, Forbidden]
    if route.body:
        shared.append(TooLarge)
    for status in (error.http_status for error in shared):
        yield str(status), {"$ref": f"#/components/responses/{status}"}
    yield "default", {"$ref": "#/components/responses/default"}


def _shared_responses() -> Iterator[tuple[str, dict[str, Any]]]:
    """A response for each status that an error can have."""
    content = {"application/json": {"schema": _ERROR_SCHEMA}}
    codes: dict[int, list[str]] = {}
    for code, error in sorted(all_error_classes().items()):
        codes.setdefault(error.http_status, []).append(code)
    for status in sorted(codes):
        yield str(status), {"description": ", ".join(codes[status]), "content": content}
    text = "any of components/responses"
    yield "default", {"description": text, "content": content}


def _error() -> Schema:
    """The body that http.error_response makes; /health adds a key to it."""
    return {
        "type": "object",
        "required": ["error", "code", "remedy"],
        "properties": {
            "error": {"type": "string", "description": "what failed and where"},
            "code": {"type": "string", "enum": sorted(all_error_classes())},
            "remedy": {"type": "string", "description": "what to do about it"},
            "detail": {"type": "object"},
        },
    }
