"""The public surface as facts: what a program or a script that was written for an earlier release relies on.

Names and signatures in Python, error classes with their codes, flags of the server and of each verb, routes
with their parameters and the fields of their answers, configuration keys, metrics.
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
"""A value, or the parts of a thing. A later release may add parts, but none that a caller has to give."""

_NEEDED = "needed"
_NOT_SAMPLED = ("/metrics", "/openapi.json", "/admin/changes")
"""The first two are read separately. The last needs a repository, which this node does not have."""
_CHANGED_DEFAULTS = {
    ("config [wal] segment_bytes_max", repr(64 * 2**20), repr(16 * 2**20)),
    ("config [snapshot] interval_bytes", repr(64 * 2**20), repr(16 * 2**20)),
}
"""(fact, earlier value, present value). 0.10.0 lowered these to keep a node within its stated memory."""


def facts(node: Member) -> dict[str, Fact]:
    """Those of this checkout; `node` is running."""
    return dict([*_python(), *_errors(), *_commands(), *_keys(), *_routes(node), *_metrics(node)])


def broken(earlier: Mapping[str, Fact], now: Mapping[str, Fact]) -> list[str]:
    """What an earlier release had and this one has not, or not in the same way."""
    found = []
    for name, fact in earlier.items():
        current = now.get(name, "gone")
        if isinstance(fact, str) or isinstance(current, str):
            if fact != current and (name, str(fact), str(current)) not in _CHANGED_DEFAULTS:
                found.append(f"{name}: was {fact}, is {current}")
            continue
        found += [
            f"{name}: {part} was {value}, is {current.get(part, 'gone')}"
            for part, value in fact.items()
            if not _is_kept(value, current.get(part, "gone"))
        ]
        added = {part for part, value in current.items() if part not in fact and _NEEDED in value}
        found += [f"{name}: {part} is new, and needed" for part in sorted(added)]
    return found


def _is_kept(earlier: str, now: str) -> bool:
    """A parameter that was required may become optional, if it is passed in the same way."""
    if earlier == _NEEDED:
        return now != "gone"
    if earlier.endswith(f" {_NEEDED}"):
        return now.split(maxsplit=1)[0] == earlier.split(maxsplit=1)[0]
    return now == earlier


def _names(found: Iterable[str]) -> dict[str, str]:
    return dict.fromkeys(sorted(found), "there")


def _python() -> Iterator[tuple[str, Fact]]:
    for module in (neumann, neumann.sync):
        for name in module.__all__:
            value, place = getattr(module, name), f"python {module.__name__}.{name}"
            yield place, "there" if inspect.isclass(value) or not callable(value) else _signature(value)
            if not inspect.isclass(value):
                continue
            for method, function in inspect.getmembers(value, inspect.isfunction):
                if not method.startswith("_"):
                    yield f"{place}.{method}", _signature(function)
            if hasattr(value, "_fields"):
                yield f"{place} fields", _names(value._fields)


def _signature(function: object) -> dict[str, str]:
    """Parameter -> its kind and default; annotations don't count."""
    found = {}
    for name, parameter in inspect.signature(function).parameters.items():  # type: ignore[arg-type]
        default = _NEEDED if parameter.default is parameter.empty else repr(parameter.default)
        if parameter.kind in (parameter.VAR_KEYWORD, parameter.VAR_POSITIONAL):
            default = "any number"
        elif inspect.isfunction(parameter.default):
            default = "a function"  # its repr has a memory address
        found[name] = f"{parameter.kind.name} {default}"
    return found


def _errors() -> Iterator[tuple[str, Fact]]:
    public = [error for _, error in inspect.getmembers(neumann.errors, inspect.isclass)]
    for error in {*all_error_classes().values(), *(one for one in public if issubclass(one, NeumannError))}:
        codes = {key: str(getattr(error, key)) for key in ("code", "exit_code", "http_status")}
        bases = {f"is a {base.__name__}": "yes" for base in error.__mro__[1:-1]}
        yield f"error {error.__name__}", codes | bases


def _commands() -> Iterator[tuple[str, Fact]]:
    for name, verb in group.commands.items():
        yield (
            f"verb {name}",
            {
                "/".join(sorted(parameter.opts)): _NEEDED if parameter.required else "may be left out"
                for parameter in verb.params
            },
        )
    yield "server flags", _names(set(re.findall(r"--[a-z][a-z-]+", must([BIN / "neumann", "--help"]))))


def _keys() -> Iterator[tuple[str, Fact]]:
    config = Config()
    for section in fields(config):
        values = getattr(config, section.name)
        for key in fields(values):
            yield f"config [{section.name}] {key.name}", repr(getattr(values, key.name))


def _routes(node: Member) -> Iterator[tuple[str, Fact]]:
    node.must_request("PUT", "/kv/cities/berlin", {"country": "DE"})
    yield "answer POST /admin/snapshot", _names(_fields(node.must_request("POST", "/admin/snapshot")))
    yield "answer GET /kv/{table}", _names(_fields(node.must_request("GET", "/kv/cities")) - {"country"})
    for path, methods in node.must_request("GET", "/openapi.json")["paths"].items():
        for method, operation in methods.items():
            if method in ("get", "put", "post", "delete"):
                yield (
                    f"route {method.upper()} {path}",
                    _names(p["name"] for p in operation.get("parameters", ())),
                )
        if "get" in methods and path not in _NOT_SAMPLED and _needs_no_input(methods["get"]):
            yield f"answer GET {path}", _names(_fields(node.must_request("GET", path)))


def _needs_no_input(operation: Mapping[str, Any]) -> bool:
    """If a released route came to need input, its answer would be reported as gone."""
    return not any(parameter.get("required") for parameter in operation.get("parameters", ()))


def _fields(answer: object, depth: int = 0) -> set[str]:
    """Names of the fields of a JSON answer, two levels deep."""
    if isinstance(answer, list):
        return {name for item in answer for name in _fields(item, depth)}
    if not isinstance(answer, dict) or depth > 1:
        return set()
    return {*answer, *(name for value in answer.values() for name in _fields(value, depth + 1))}


def _metrics(node: Member) -> Iterator[tuple[str, Fact]]:
    text = node.must_request("GET", "/metrics")
    for name, kind in re.findall(r"^# TYPE (neumann_\w+) (\w+)$", text, re.MULTILINE):
        yield f"metric {name}", kind


def encode(found: Mapping[str, Fact]) -> str:
    """One fact a line, so that a changed one is one line of a diff."""
    lines = [
        f"{json.dumps(name)}: {json.dumps(fact, sort_keys=True)}" for name, fact in sorted(found.items())
    ]
    return "{\n" + ",\n".join(lines) + "\n}\n"
