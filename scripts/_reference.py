"""Makes docs/reference.md: every verb, flag, route, configuration key, metric, error and exit code.

Each part comes from the object that the program itself uses: the parser, the verbs, the routes, the keys, the
metrics, the error classes. `--check` writes nothing, and exits 1 if the page differs from the code.
"""

from __future__ import annotations

import argparse
import inspect
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import Field, fields
from pathlib import Path
from typing import Any

import click

from neumann.cli.call import Call
from neumann.cli.server import parser
from neumann.cli.verbs import HEADINGS, group
from neumann.config import Config
from neumann.errors import NeumannError, all_error_classes
from neumann.node.inputs import Input
from neumann.server import kv, query
from neumann.server.access import ANYBODY
from neumann.server.admin import HANDLERS
from neumann.server.metrics import METRICS, PREFIX
from neumann.server.routes import Route, routes_of

PAGE = Path(__file__).resolve().parents[1] / "docs/reference.md"
_COMMON = tuple(field.name for field in fields(Call))


def main() -> None:
    options = argparse.ArgumentParser(prog="scripts/reference", description="Write docs/reference.md.")
    options.add_argument("--check", action="store_true", help="write nothing; exit 1 if it is stale")
    check = options.parse_args().check
    text = "\n".join(page())
    if check and (not PAGE.exists() or PAGE.read_text() != text):
        sys.exit("docs/reference.md differs from the code; run scripts/reference")
    if not check:
        PAGE.write_text(text)


def page() -> Iterator[str]:
    """The lines of the page."""
    yield "# Reference"
    yield ""
    yield "`scripts/reference` makes this page from the code, and a test fails when the two differ."
    yield "[runbook.md](runbook.md) shows how the verbs work together,"
    yield "[python.md](guides/python.md) how a program"
    yield "uses the store."
    for heading, part in (
        ("`neumann`: the server", server()),
        ("`neumann-admin`: the verbs", verbs()),
        ("Exit codes", exit_codes()),
        ("Errors", errors()),
        ("HTTP", routes()),
        ("Configuration", keys()),
        ("Metrics", metrics()),
    ):
        yield from ("", f"## {heading}", "")
        yield from part


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> Iterator[str]:
    yield f"| {' | '.join(columns)} |"
    yield "|---" * len(columns) + "|"
    for row in rows:
        cells = (cell.replace("|", "\\|").replace("\n", " ") for cell in row)
        yield f"| {' | '.join(cells)} |"


# --- programs ------------------------------------------------------------------------------------


def server() -> Iterator[str]:
    yield "Runs one node until SIGTERM or SIGINT. A flag wins over the environment, and the environment over"
    yield "the configuration file."
    yield ""
    flags = [action for action in parser()._actions if action.option_strings]
    yield from table(
        ("flag", "meaning"),
        (
            (
                f"`{' '.join([flag.option_strings[-1], *([str(flag.metavar)] if flag.metavar else [])])}`",
                flag.help or "",
            )
            for flag in flags
        ),
    )


def verbs() -> Iterator[str]:
    any_verb = next(iter(group.commands.values()))
    yield "Every verb has these options:"
    yield ""
    yield from flags(parameter for parameter in any_verb.params if parameter.name in _COMMON)
    for heading, examples in HEADINGS.items():
        yield from ("", f"### {heading}")
        for name, example in examples.items():
            yield from ("", f"#### {name}", "")
            yield from verb(group.commands[name], example)


def verb(command: click.Command, example: str) -> Iterator[str]:
    if command.short_help:  # another name of a verb
        yield from (command.short_help, "", "```text", example, "```")
        return
    yield inspect.cleandoc(command.help or "")
    own = [parameter for parameter in command.params if parameter.name not in _COMMON]
    if own:
        yield ""
        yield from flags(own)
    yield from ("", "```text", example, "```")


def flags(parameters: Iterable[click.Parameter]) -> Iterator[str]:
    yield from table(("flag or argument", "meaning"), map(flag, parameters))


def flag(parameter: click.Parameter) -> tuple[str, str]:
    context = click.Context(click.Command("any"))
    if isinstance(parameter, click.Argument):
        return f"`{parameter.make_metavar(context)}`", "" if parameter.required else "optional"
    assert isinstance(parameter, click.Option)
    written, meaning = parameter.get_help_record(context) or ("", "")
    environment = f" Environment: `{parameter.envvar}`." if parameter.envvar else ""
    return f"`{written}`", meaning + environment


def exit_codes() -> Iterator[str]:
    by_code: dict[int, list[type[NeumannError]]] = {}
    for error in all_error_classes().values():
        by_code.setdefault(error.exit_code, []).append(error)
    yield from table(
        ("code", "errors"),
        [("0", "done")]
        + [(str(code), ", ".join(sorted(e.__name__ for e in by_code[code]))) for code in sorted(by_code)],
    )
    yield ""
    yield "`cluster-status` exits 0 for SAFE, 1 for DEGRADED and 8 for DOWN."


def errors() -> Iterator[str]:
    yield "Each error has one class in Python, one `code` in JSON and RPC, one exit code and one HTTP status."
    yield ""
    yield from table(
        ("class", "code", "exit", "HTTP", "meaning"),
        (
            (e.__name__, f"`{e.code}`", str(e.exit_code), str(e.http_status), inspect.getdoc(e) or "")
            for e in sorted(all_error_classes().values(), key=lambda e: (e.exit_code, e.__name__))
        ),
    )


# --- HTTP ----------------------------------------------------------------------------------------


def routes() -> Iterator[str]:
    yield "JSON on `[node] admin_listen`. Any node takes any request. A failure is never a 2xx, and its body"
    yield 'is `{"error", "code", "remedy"}`. With a token file in `[security]`, a route with a role needs'
    yield "`Authorization: Bearer TOKEN` ([roles](guides/security.md#tokens-and-roles)). Cross-origin"
    yield "requests from browsers are refused. `GET /openapi.json` has the same list as OpenAPI 3.1."
    yield ""
    columns = ("route", "role", "meaning", "query parameters", "body")
    yield from table(columns, map(_route, routes_of(*HANDLERS)))
    for module, title in ((kv, "Rows"), (query, "SQL")):
        yield from ("", f"### {title}", "", "```text", inspect.getdoc(module) or "", "```")


def _route(route: Route) -> tuple[str, ...]:
    asked = _names(route.query)
    sent = "any JSON value" if isinstance(route.body, Input) else _names(route.body)
    return (
        f"`{route.method} {route.plain_path}`",
        "" if route.role == ANYBODY else f"`{route.role}`",
        route.text,
        asked,
        sent,
    )


def _names(inputs: Iterable[Input]) -> str:
    return ", ".join(f"`{each.name}`" for each in inputs)


# --- configuration and metrics -------------------------------------------------------------------


def keys() -> Iterator[str]:
    yield 'The file is TOML, in UTF-8 or UTF-16. A size is an integer or text such as `"64 MiB"`.'
    yield "`NEUMANN_<SECTION>__<KEY>` in the environment wins over the file. An unknown key is refused, and"
    yield "the error names the nearest known one. A change takes effect at a restart. For a key with"
    yield "*reload*, `neumann-admin reload` or SIGHUP is enough."
    for section in fields(Config):
        made: Any = section.default_factory
        yield from ("", f"### {(inspect.getdoc(made) or '').partition(':')[0]}", "")
        meaning = (inspect.getdoc(made) or "").partition(": ")[2]
        yield meaning[:1].upper() + meaning[1:]
        yield ""
        yield from table(("key", "default", "meaning"), map(key, fields(made)))


def key(item: Field[Any]) -> tuple[str, str, str]:
    facts: Mapping[str, Any] = item.metadata
    default = [] if isinstance(item.default_factory, type) else item.default
    parts = [facts["text"]]
    if facts["choices"]:
        parts.append("one of " + ", ".join(facts["choices"]))
    if facts["reload"]:
        parts.append("*reload*")
    return (
        f"`{item.name}`",
        f"`{_toml(default, facts)}`",
        "; ".join(part for part in parts if part),
    )


def _toml(value: object, facts: Mapping[str, Any]) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if facts["duration"]:
        assert isinstance(value, float)
        return f'"{value / 86_400:g}d"' if value >= 86_400 else f'"{value:g}s"'
    if facts["size"] and isinstance(value, int):
        for unit, name in ((1 << 20, "MiB"), (1 << 10, "KiB")):
            if value and value % unit == 0:
                return f'"{value // unit} {name}"'
    return (
        f'"{value}"' if isinstance(value, str) else f"{value:g}" if isinstance(value, float) else str(value)
    )


def metrics() -> Iterator[str]:
    yield "`GET /metrics` returns these as Prometheus text, and the `process_*` metrics of prometheus_client."
    yield ""
    rows = []
    for name, spec in METRICS.items():
        labels = "{" + ",".join(spec.labels) + "}" if spec.labels else ""
        rows.append((f"`{PREFIX}{name}{labels}`", spec.text))
    yield from table(("metric", "meaning"), rows)


if __name__ == "__main__":
    main()
