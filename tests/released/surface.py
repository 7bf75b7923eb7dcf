"""Lists the public surface of this checkout, and compares it with that of an earlier release.

The surface is what a program or script can rely on: names and signatures in Python, error classes with their
codes, flags of the server and of each command, routes with their parameters and the fields of their
responses, configuration keys, and metrics. Each item is a named "fact", such as

    "metric neumann_feature_level": "gauge"

`python -m tests.released` saves a release's facts in vN-surface.json, and test_released.py checks them with
`broken`. The names and values of facts are stored in those files, so their wording cannot change.
"""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import fields
from typing import Any

import neumann
import neumann.errors
import neumann.sync
from neumann.cli.commands import group
from neumann.config import Config
from neumann.errors import NeumannError, all_error_classes
from tests.support.cluster import BIN, Member, must

Fact = str | dict[str, str]
"""A single value, or the values of an item's parts, such as a function's parameters.

A later release may add parts, but no required one.
"""

_NEEDED = "needed"
"""Marks a required parameter."""
_NOT_SAMPLED = ("/metrics", "/openapi.json", "/admin/changes")
"""The first two are read separately. The last needs a repository, which this node does not have."""
_CHANGED_DEFAULTS = {
    ("config [wal] segment_bytes_max", repr(64 * 2**20), repr(16 * 2**20)),
    ("config [snapshot] interval_bytes", repr(64 * 2**20), repr(16 * 2**20)),
}
"""(fact, earlier value, present value). 0.10.0 lowered these to keep a node within its stated memory."""


def facts(node: Member) -> dict[str, Fact]:
    """Return the facts of this checkout by name. `node` is a running node, which is queried over HTTP."""
    return dict(
        [
            *_python_facts(),
            *_error_facts(),
            *_command_facts(),
            *_config_facts(),
            *_route_facts(node),
            *_metric_facts(node),
        ]
    )


def broken(earlier: Mapping[str, Fact], now: Mapping[str, Fact]) -> list[str]:
    """Describe each fact of an earlier release that is missing or incompatible now."""
    problems = []
    for name, fact in earlier.items():
        current = now.get(name, "gone")
        if isinstance(fact, str) or isinstance(current, str):
            if fact != current and (name, str(fact), str(current)) not in _CHANGED_DEFAULTS:
                problems.append(f"{name}: was {fact}, is {current}")
        else:
            problems += _broken_parts(name, fact, current)
    return problems


def _broken_parts(name: str, earlier: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    """Describe the parts of one fact that are missing or incompatible, or new and required."""
    problems = []
    for part, value in earlier.items():
        current = now.get(part, "gone")
        if not _is_kept(value, current):
            problems.append(f"{name}: {part} was {value}, is {current}")

    newly_required = [part for part, value in now.items() if part not in earlier and _NEEDED in value]
    return problems + [f"{name}: {part} is new, and needed" for part in sorted(newly_required)]


def _is_kept(earlier: str, now: str) -> bool:
    """Return whether a part is compatible with its earlier value.

    A parameter that was required may become optional, if it is passed in the same way.
    """
    if earlier == _NEEDED:  # an option of a command
        return now != "gone"
    if earlier.endswith(f" {_NEEDED}"):  # a Python parameter, whose first word is its kind
        return now.split(maxsplit=1)[0] == earlier.split(maxsplit=1)[0]
    return now == earlier


def _names(names: Iterable[str]) -> dict[str, str]:
    """Return a fact that only says that these names exist."""
    return dict.fromkeys(sorted(names), "there")


def _python_facts() -> Iterator[tuple[str, Fact]]:
    for module in (neumann, neumann.sync):
        for name in module.__all__:
            value = getattr(module, name)
            fact_name = f"python {module.__name__}.{name}"
            if not inspect.isclass(value):
                yield fact_name, _signature(value) if callable(value) else "there"
                continue

            yield fact_name, "there"
            for method, function in inspect.getmembers(value, inspect.isfunction):
                if not method.startswith("_"):
                    yield f"{fact_name}.{method}", _signature(function)
            if hasattr(value, "_fields"):
                yield f"{fact_name} fields", _names(value._fields)


def _signature(function: object) -> dict[str, str]:
    """Return each parameter's kind and default, by name. Annotations are not part of the surface."""
    parameters = {}
    for name, parameter in inspect.signature(function).parameters.items():  # type: ignore[arg-type]
        default = _NEEDED if parameter.default is parameter.empty else repr(parameter.default)
        if parameter.kind in (parameter.VAR_KEYWORD, parameter.VAR_POSITIONAL):
            default = "any number"
        elif inspect.isfunction(parameter.default):
            default = "a function"  # its repr has a memory address
        parameters[name] = f"{parameter.kind.name} {default}"
    return parameters


def _error_facts() -> Iterator[tuple[str, Fact]]:
    classes = [kind for _, kind in inspect.getmembers(neumann.errors, inspect.isclass)]
    public_errors = [kind for kind in classes if issubclass(kind, NeumannError)]
    for error in {*all_error_classes().values(), *public_errors}:
        codes = {key: str(getattr(error, key)) for key in ("code", "exit_code", "http_status")}
        bases = {f"is a {base.__name__}": "yes" for base in error.__mro__[1:-1]}
        yield f"error {error.__name__}", codes | bases


def _command_facts() -> Iterator[tuple[str, Fact]]:
    for name, command in group.commands.items():
        options = {
            "/".join(sorted(parameter.opts)): _NEEDED if parameter.required else "may be left out"
            for parameter in command.params
        }
        yield f"verb {name}", options

    yield "server flags", _names(set(re.findall(r"--[a-z][a-z-]+", must([BIN / "neumann", "--help"]))))


def _config_facts() -> Iterator[tuple[str, Fact]]:
    config = Config()
    for section in fields(config):
        values = getattr(config, section.name)
        for key in fields(values):
            yield f"config [{section.name}] {key.name}", repr(getattr(values, key.name))


def _route_facts(node: Member) -> Iterator[tuple[str, Fact]]:
    """Yield the parameters of every route, and the response fields of those that can be sampled."""
    node.must_request("PUT", "/kv/cities/berlin", {"country": "DE"})
    yield "answer POST /admin/snapshot", _names(_fields(node.must_request("POST", "/admin/snapshot")))
    # "country" is a field of the row above, and not of the response.
    yield "answer GET /kv/{table}", _names(_fields(node.must_request("GET", "/kv/cities")) - {"country"})

    for path, methods in node.must_request("GET", "/openapi.json")["paths"].items():
        for method, operation in methods.items():
            if method in ("get", "put", "post", "delete"):
                parameters = [parameter["name"] for parameter in operation.get("parameters", ())]
                yield f"route {method.upper()} {path}", _names(parameters)
        if "get" in methods and path not in _NOT_SAMPLED and _needs_no_input(methods["get"]):
            yield f"answer GET {path}", _names(_fields(node.must_request("GET", path)))


def _needs_no_input(operation: Mapping[str, Any]) -> bool:
    """Return whether a route has no required parameter.

    If a released route came to need one, its response would be reported as gone.
    """
    return not any(parameter.get("required") for parameter in operation.get("parameters", ()))


def _fields(response: object, depth: int = 0) -> set[str]:
    """Return the names of the fields of a JSON response, two levels deep."""
    if isinstance(response, list):
        return {name for item in response for name in _fields(item, depth)}
    if not isinstance(response, dict) or depth > 1:
        return set()
    return {*response, *(name for value in response.values() for name in _fields(value, depth + 1))}


def _metric_facts(node: Member) -> Iterator[tuple[str, Fact]]:
    text = node.must_request("GET", "/metrics")
    for name, kind in re.findall(r"^# TYPE (neumann_\w+) (\w+)$", text, re.MULTILINE):
        yield f"metric {name}", kind


def encode(all_facts: Mapping[str, Fact]) -> str:
    """Encode the facts as JSON with one fact on each line, so that a change is one line of a diff."""
    lines = [
        f"{json.dumps(name)}: {json.dumps(fact, sort_keys=True)}" for name, fact in sorted(all_facts.items())
    ]
    return "{\n" + ",\n".join(lines) + "\n}\n"
