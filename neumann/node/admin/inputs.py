"""Typed inputs of admin operations and HTTP routes. Each validates a value and has a JSON Schema."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from neumann.errors import BadInput
from neumann.hints import hint

TIMEOUT_S_MAX = 3600.0
OPERATION_TIMEOUT_S = 30.0
"""The default timeout of an admin operation."""

Inputs = dict[str, Any]
Schema = dict[str, object]


@dataclass(frozen=True, kw_only=True)
class Input:
    """A parameter of the query, a key of the body, or a whole body. This class accepts any JSON value."""

    name: str = field(kw_only=False)
    default: Any = None
    """None: the handler chooses."""
    needed: bool = False
    takes_null: bool = False
    """Treat null in a body as if the key were missing."""
    rule: str = "is needed"
    """Follows the name in an error."""

    def schema(self) -> Schema:
        """The JSON Schema of its values."""
        return {}

    def parse(self, text: str) -> object:
        """The value that a text in the query stands for; the text itself if it has another type."""
        return text

    def check(self, value: object) -> Any:
        """The value for the handler; BadInput if it has another type."""
        return value

    def refusal(self, value: object, rule: str = "") -> BadInput:
        """The error that `check` raises."""
        return BadInput(f"{self.name} {rule or self.rule}, not {value!r:.40}")


@dataclass(frozen=True, kw_only=True)
class Flag(Input):
    """True or false."""

    default: bool = False
    rule: str = "must be true or false"

    def schema(self) -> Schema:
        return {"type": "boolean", "default": self.default}

    def parse(self, text: str) -> object:
        return {"true": True, "false": False}.get(text, text)

    def check(self, value: object) -> bool:
        if not isinstance(value, bool):
            raise self.refusal(value)
        return value


@dataclass(frozen=True, kw_only=True)
class Integer(Input):
    """An integer in 1..most. If `most` is None, the handler checks the number."""

    default: int | None = None
    most: int | None = None

    def schema(self) -> Schema:
        schema: Schema = {"type": "integer", "format": "int64", "minimum": 1}
        return schema | _known(maximum=self.most, default=self.default)

    def parse(self, text: str) -> object:
        return int(text) if text.isascii() and text.isdecimal() and len(text) < 20 else text

    def check(self, value: object) -> int:
        if (
            not isinstance(value, int)
            or isinstance(value, bool)
            or (self.most and not 1 <= value <= self.most)
        ):
            most = f" to {self.most}" if self.most else ""
            raise self.refusal(value, f"must be an integer from 1{most}")
        return value


@dataclass(frozen=True, kw_only=True)
class Seconds(Input):
    """A duration in (0, most]."""

    default: float | None = None
    takes_null: bool = True
    most: float = TIMEOUT_S_MAX

    def schema(self) -> Schema:
        schema: Schema = {"type": "number", "exclusiveMinimum": 0, "maximum": self.most}
        return schema | _known(default=self.default)

    def check(self, value: object) -> float:
        try:
            if isinstance(value, bool) or not isinstance(value, str | int | float):
                raise ValueError
            seconds = float(value)
        except (ValueError, OverflowError):
            seconds = -1.0
        if not 0 < seconds <= self.most:
            raise self.refusal(value, f"must be a number of seconds above 0 and up to {self.most:g}")
        return seconds


@dataclass(frozen=True, kw_only=True)
class Text(Input):
    """Text. It must not be empty if it is `needed` or `filled`."""

    default: str = ""
    filled: bool = False
    rule: str = "must be text"

    def schema(self) -> Schema:
        return {"type": "string", "minLength": 1} if self.needed or self.filled else {"type": "string"}

    def check(self, value: object) -> str:
        if not isinstance(value, str):
            raise self.refusal(value)
        if not value and (self.needed or self.filled):
            raise BadInput(f"{self.name} must be text, and not empty")
        try:
            value.encode()
        except UnicodeEncodeError:  # JSON can spell half of a surrogate pair
            raise self.refusal(value, "must be valid Unicode text") from None
        return value


@dataclass(frozen=True, kw_only=True)
class Array(Input):
    """A list. `items` is the JSON Schema of its items; the handler checks them."""

    items: Schema
    rule: str = "must be a list"

    def schema(self) -> Schema:
        return {"type": "array", "items": self.items}

    def check(self, value: object) -> list[Any]:
        if not isinstance(value, list):
            raise self.refusal(value)
        return value


def _known(**keywords: object) -> Schema:
    return {name: value for name, value in keywords.items() if value is not None}


def timeout(default: float | None = OPERATION_TIMEOUT_S) -> Seconds:
    """The parameter for how long a request may take."""
    return Seconds("timeout_s", default=default)


def check_map(given: Mapping[str, object], known: Sequence[Input]) -> Inputs:
    """Validate the given values. BadInput for an unknown key, a missing one or a wrong type."""
    fields = {each.name: each for each in known}
    for key in given:
        if key not in fields:
            raise BadInput(f"unknown key {key!r:.80}", remedy=hint(str(key), fields))
    checked = {
        key: fields[key].check(value)
        for key, value in given.items()
        if value is not None or not fields[key].takes_null
    }
    for each in known:
        if each.needed and each.name not in checked:
            raise BadInput(f"{each.name} {each.rule}, and is missing")
    return checked
