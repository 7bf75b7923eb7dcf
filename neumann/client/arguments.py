"""Argument checks that every store shares, so that a mistake fails alike in-process and over RPC.

The leader checks writes in full (format/command.py). These checks cover reads, and types that MessagePack
would reject or change on the way.
"""

from __future__ import annotations

import reprlib
from collections.abc import Iterable, Mapping
from typing import Any

from neumann.errors import BadInput
from neumann.format import command
from neumann.query.statement import Params


def text(name: str, value: object) -> str:
    """The argument as a plain string; a subclass such as an enum member counts by its value."""
    if not isinstance(value, str):
        raise _invalid(name, "a string", value)
    if not value.isascii():
        try:
            value.encode()
        except UnicodeEncodeError:
            raise _invalid(name, "valid Unicode", value) from None
    return value if type(value) is str else str.__str__(value)


def count(name: str, value: object) -> int | None:
    """An optional 64-bit integer."""
    if value is not None and (not isinstance(value, int) or not -(2**63) <= value < 2**63):
        raise _invalid(name, "an integer", value)
    return value


def seconds(name: str, value: Any, *, may_be_zero: bool = False) -> float:
    if not command.is_number(value) or not (value > 0 or (may_be_zero and value == 0)):
        raise _invalid(name, f"a number of seconds, {'0 or more' if may_be_zero else 'above 0'}", value)
    return float(value)


def items(name: str, value: object) -> list[Any]:
    """The elements of any iterable but a string. A generator is consumed once."""
    if isinstance(value, str | bytes) or not isinstance(value, Iterable):
        raise _invalid(name, "a list", value)
    return list(value)


def sql_params(value: object) -> Params:
    """The parameters of an SQL statement, by position or by name."""
    if isinstance(value, Mapping):
        return {text("a parameter's name", name): _sql_value(one) for name, one in value.items()}
    return tuple(map(_sql_value, items("params", value)))


def _sql_value(value: object) -> Any:
    if isinstance(value, str):
        return text("a parameter", value)
    if isinstance(value, int):
        return count("a parameter", value)
    if isinstance(value, bytearray | memoryview):
        return bytes(value)
    if value is None or isinstance(value, float | bytes):
        return value
    raise _invalid("a parameter", "a string, a number, bytes or None", value)


def _invalid(name: str, expected: str, value: object) -> BadInput:
    return BadInput(f"{name} must be {expected}, not {reprlib.repr(value)}")
