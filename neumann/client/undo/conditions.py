"""The conditions of `where` and --where: their text, and which values they match. No I/O."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from decimal import Decimal
from typing import Any

from neumann.errors import BadInput
from neumann.format import values
from neumann.format.command import pack_value
from neumann.remedy import shell_word

_DECIMAL_TEXT = re.compile(r"[+-]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]{1,6})?")


def parse_conditions(conditions: Sequence[str]) -> dict[str, Any] | None:
    """Return `where` for the texts of --where. Each is FIELD=VALUE, with JSON or plain text as the value."""
    wanted: dict[str, Any] = {}
    for condition in conditions:
        field, equals, value = condition.partition("=")
        if not equals or not is_field_name(field) or value.startswith("="):
            raise BadInput(
                f"invalid --where {condition!r}",
                remedy="give a field and its new value, as in --where total=0",
            )
        if field in wanted:
            raise BadInput(f"--where names {field!r} twice", remedy="run the command once for each value")
        wanted[field] = values.stored(_parse_value(value))
    return wanted or None


def is_field_name(field: str) -> bool:
    """Whether --where can name this field. It refuses what looks like another comparison, such as a>=1."""
    return bool(field) and "=" not in field and field[-1] not in "<>! "


def condition_text(field: str, value: str | float | None) -> str:
    """Return the text that `parse_conditions` reads as this field and value."""
    is_word = isinstance(value, str) and value.isalnum() and _parse_value(value) == value
    return f"{field}={value if is_word else json.dumps(value, ensure_ascii=False)}"


def where_option(field: str, value: str | float | None) -> str:
    """Return the option that selects this value, quoted for the shell."""
    return f"--where {shell_word(condition_text(field, value))}"


def _parse_value(value: str) -> Any:
    try:
        return values.parse(value.encode(errors="surrogateescape"))
    except BadInput:  # plain text
        return value


def wanted_value(value: object) -> Decimal | bytes:
    """A finite number is compared as a decimal, and any other value in its packed form."""
    number = _number(value)
    return pack_value(value) if number is None else number


def is_numeric(value: object) -> bool:
    """Whether this is a number, or text with a decimal point, which is how a typed table stores an amount."""
    if isinstance(value, str):
        return "." in value and _DECIMAL_TEXT.fullmatch(value) is not None
    return _number(value) is not None


def _number(value: object) -> Decimal | None:
    if isinstance(value, bool) or not isinstance(value, int | float | Decimal):
        return None
    number = Decimal(str(value)) if isinstance(value, float) else Decimal(value)
    return number if number.is_finite() else None


def matches(value: object, wanted: Decimal | bytes) -> bool:
    if isinstance(wanted, bytes):
        return values.are_equal(pack_value(value), wanted)
    if isinstance(value, str):
        return _DECIMAL_TEXT.fullmatch(value) is not None and Decimal(value) == wanted
    return _number(value) == wanted
