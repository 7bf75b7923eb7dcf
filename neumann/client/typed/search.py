"""How `find` compares the fields of a model. The node sees only stored values, and runs none of its code."""

from __future__ import annotations

import dataclasses
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address
from pathlib import PurePath
from types import NoneType
from typing import Any, Literal, get_args, get_origin
from uuid import UUID

from neumann.client.typed import convert, schema
from neumann.errors import BadInput
from neumann.format.find import Field
from neumann.format.sort_keys import DATETIME, DECIMAL, PLAIN, UUID_KIND

_KINDS = {
    datetime: DATETIME,
    Decimal: DECIMAL,
    UUID: UUID_KIND,
    **dict.fromkeys((str, int, float, bytes, date, PurePath, IPv4Address, IPv6Address), PLAIN),
}
_PYDANTIC_KINDS = {  # by name, because pydantic is optional
    **dict.fromkeys(("AwareDatetime", "NaiveDatetime", "PastDatetime", "FutureDatetime"), DATETIME),
    **dict.fromkeys(("EmailStr", "AnyUrl", "SecretStr", "SecretBytes", "PastDate", "FutureDate"), PLAIN),
}
_SERIALIZERS = {"PlainSerializer", "WrapSerializer", "EncodedStr", "EncodedBytes", "Json"}


@lru_cache(schema.CACHED_MAX)
def field_of(model: Any, name: str) -> Field:
    """The kind, the stored names and the constant default of a field, or BadInput."""
    stored = {one.name: one for one in schema.fields(model).values() if one.is_stored}
    if name not in stored:
        raise BadInput(
            f"{model.__name__} stores no field {name!r:.80}", remedy=f"use one of {', '.join(stored)}"
        )
    field = stored[name]
    kinds = {_kind(cls) for cls in _classes(field.annotation) if cls is not NoneType}
    kind = kinds.pop() if len(kinds) == 1 else None
    if kind is None or schema.is_root_model(model):
        raise _unsupported(model, name, "its type is not supported")
    if _has_serializer(model, field):
        raise _unsupported(model, name, "a serializer decides how it is stored")
    if any(len(path) > 1 for path in field.aliases):
        raise _unsupported(model, name, "one of its aliases is a nested path")
    described = Field((name, *(str(path[0]) for path in field.aliases)), kind)
    if field.default is dataclasses.MISSING:
        return described
    return described.with_default(convert.dump_part(field.default))


def operand(model: Any, name: str, value: Any) -> Any:
    """The stored form of a condition or a bound. One of a wrong type is refused: it would match nothing."""
    field_of(model, name)
    field = schema.fields(model)[name]
    if value is None or type(value) in _exact_types(field):
        return convert.dump_part(value)
    with suppress(Exception):  # it may quote the value, so the error below replaces it
        parsed = convert.load_field(model, field, convert.dump_part(value), schema.is_pydantic(model))
        return convert.dump_part(parsed)
    raise BadInput(
        f"the field {name} of {model.__name__} can't be compared with this {type(value).__name__}",
        remedy="pass a value of the field's type",
    )


@lru_cache(schema.CACHED_MAX)
def _exact_types(field: schema.Field) -> list[Any]:
    """The types of operands that need no parsing."""
    types = schema.alternatives(field.annotation)
    if int in types or float in types:
        types += [int, float]
    if any(_kind(one) == DATETIME for one in types):
        types.append(datetime)
    return types


def _classes(annotation: Any) -> list[Any]:
    """The classes that a field can hold, with an enum or a Literal replaced by those of its values."""
    found = []
    for member in schema.alternatives(annotation):
        if get_origin(member) is Literal:
            found += [cls for value in get_args(member) for cls in _classes(type(value))]
        elif isinstance(member, type) and issubclass(member, Enum):
            found += [type(one.value) for one in member]
        else:
            found.append(member)
    return found


def _kind(cls: Any) -> str | None:
    if cls is Any:
        return PLAIN
    for base in getattr(cls, "__mro__", ()):
        if base in _KINDS:
            return _KINDS[base]
        if base.__module__.startswith("pydantic.") and base.__name__ in _PYDANTIC_KINDS:
            return _PYDANTIC_KINDS[base.__name__]
    return None


def _has_serializer(model: Any, field: schema.Field) -> bool:
    if not schema.is_pydantic(model):
        return False
    declared = model.__pydantic_decorators__
    in_union = [one for member in get_args(field.annotation) for one in getattr(member, "__metadata__", ())]
    found = [one for one in (*field.metadata, *in_union) if type(one).__name__ in _SERIALIZERS]
    found += [one.info for one in declared.model_serializers.values()]
    found += [
        one.info for one in declared.field_serializers.values() if {field.name, "*"} & {*one.info.fields}
    ]
    return any(not getattr(one, "when_used", "").startswith("json") for one in found)


def _unsupported(model: type, name: str, reason: str) -> BadInput:
    return BadInput(
        f"the field {name} of {model.__name__} can't be compared: {reason}",
        remedy="use a field that holds text, bytes, a number, a bool, an enum, a date, a datetime or a UUID",
    )
