"""Reads a printed command as its user would: bash splits it, and the real command line parses it.

For the tests which check that a command names its store.
"""

import re
import subprocess
from collections.abc import Sequence
from dataclasses import fields
from pathlib import Path
from typing import Any

import click

from neumann.cli.call import Call
from neumann.cli.commands import group


def split_by_bash(commands: Sequence[str]) -> list[list[str]]:
    """Return the arguments that bash passes to neumann-admin for each of these commands."""
    script = "neumann-admin() { printf '%s\\0' \"$@\"; printf '\\1'; }\n" + "\n".join(commands)
    output = subprocess.run(["bash"], input=script, capture_output=True, text=True, check=True).stdout
    return [line.split("\0")[:-1] for line in output.split("\1")[:-1]]


def last_message(log: Path) -> str:
    """Return the last message in a log. Its lines, which end at commands, are joined by "; "."""
    return re.sub(r"\n  (?=\S)", "; ", log.read_text()).splitlines()[-1]


def parse(words: Sequence[str], *, is_lenient: bool = False) -> click.Context:
    """Parse the arguments of neumann-admin. With `is_lenient`, some may be missing or invalid."""
    name, *arguments = words
    return group.commands[name].make_context(name, arguments, resilient_parsing=is_lenient)


def call_of(params: dict[str, Any]) -> Call:
    """Return the Call of a parsed command, as if an embedded store in its --data-dir were running."""
    common = {field.name: params.get(field.name) for field in fields(Call)}
    return Call(**common | {"node_dir": params.get("node_dir") or params.get("data_dir")})
