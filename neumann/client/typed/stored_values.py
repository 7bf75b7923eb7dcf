"""Reads a row, and undoes the changes that the model's own code makes to it.

That code still runs, because it rejects bad rows and sets attributes that are not stored. But it already ran
before the put, and a second run may generate a new id or hash a password again."""

from __future__ import annotations

import dataclasses
from collections import deque
from typing import Any, TypeVar

from neumann.client.typed import convert, schema
from neumann.client.typed.compare import is_changed
from neumann.format.command import pack_value, unpack_value


def read(model: Any, plain: Any) -> Any:
    if not schema.traits(model).has_hooks:
        return convert.load(model, plain)
    value = convert.load(model, _copy(plain))
    _restore(value, plain, in_pydantic=False)
    return value


def _copy(plain: Any) -> Any:
    """A hook may change a list or a map in place."""
    return unpack_value(pack_value(plain)) if isinstance(plain, dict | list | tuple) else plain


def _restore(value: Any, plain: Any, in_pydantic: bool) -> None:
    if schema.is_model(type(value)):
        _restore_model(value, plain, in_pydantic)
    elif isinstance(value, dict) and isinstance(plain, dict):
        if value.keys() == plain.keys():
            plain = {key: plain[key] for key in value}
        _restore(list(value.values()), list(plain.values()), in_pydantic)
    elif isinstance(value, list | tuple | deque) and isinstance(plain, list) and len(value) == len(plain):
        for item, stored in zip(value, plain, strict=True):
            _restore(item, stored, in_pydantic)


def _restore_model(value: Any, plain: Any, in_pydantic: bool) -> None:
    cls = value.__class__
    dumped = _try_dump(value, in_pydantic)
    if dumped == plain:
        return
    in_pydantic = in_pydantic or schema.is_pydantic(cls)
    if schema.is_root_model(cls):
        plain = {"root": plain}
        dumped = {"root": dumped}
    if not isinstance(plain, dict) or not isinstance(dumped, dict):
        return
    plain = convert.by_name(cls, plain)
    changed = [
        field
        for name, field in schema.fields(cls).items()
        if name in plain and field.is_stored and dumped.get(name, dataclasses.MISSING) != plain[name]
    ]
    if not changed:
        return
    kept = _migrated(value, plain, dumped) or _normalized(value, changed)
    for field in changed:
        if field in kept:
            continue
        if schema.has_hooks(cls) and not _is_generic(field):
            _restore_field(value, field, plain[field.name], in_pydantic)
        else:
            _restore(getattr(value, field.name, None), plain[field.name], in_pydantic)


def _try_dump(value: Any, in_pydantic: bool) -> Any:
    try:
        return convert.dump(value, in_pydantic)
    except (TypeError, ValueError):  # a hook created a type that cannot be stored, so every field is examined
        return {}


def _is_generic(field: schema.Field) -> bool:
    """The instance does not tell what a type variable stands for."""
    return field.is_untyped and any(isinstance(part, TypeVar) for part in schema.parts(field.annotation))


def _migrated(value: Any, plain: dict[Any, Any], dumped: dict[Any, Any]) -> list[schema.Field]:
    """The fields to keep if a hook has migrated an old row, for example by moving an amount to a new field.

    To restore only the stored fields would undo half of that, and count the amount twice. A migration shows
    in that the hook gives another result once the row has the new fields."""
    cls = value.__class__
    new = [field for name, field in schema.fields(cls).items() if name in dumped and name not in plain]
    if not schema.has_hooks(cls) or all(getattr(value, field.name) is field.default for field in new):
        return []
    stable = _reproduced(value, dumped, list(schema.fields(cls).values()))
    return [] if _reproduced(value, dumped | plain, stable) == stable else stable


def _normalized(value: Any, changed: list[schema.Field]) -> list[schema.Field]:
    """The fields that a second validation leaves alone. Such changes migrate old rows, so they are kept."""
    cls = type(value)
    validated = [field for field in changed if schema.has_validator(cls, field)]
    if not validated or schema.is_pydantic_dataclass(cls):
        return []
    return _reproduced(value, _try_dump(value, in_pydantic=True), validated)


def _reproduced(value: Any, plain: Any, fields: list[schema.Field]) -> list[schema.Field]:
    """Those of `fields` that get the values they have in `value` when the model loads `plain`."""
    try:
        again = convert.load(type(value), _copy(plain))
    except Exception:  # the hooks reject their own result
        return []
    return [
        one
        for one in fields
        if not is_changed(getattr(value, one.name, None), getattr(again, one.name, None))
    ]


def _restore_field(value: Any, field: schema.Field, plain: Any, in_pydantic: bool) -> None:
    try:
        stored = convert.load_field(type(value), field, _copy(plain), in_pydantic)
    except Exception:  # only the model's validator can parse this form
        return
    _restore(stored, plain, in_pydantic)
    if not hasattr(value, field.name) or is_changed(getattr(value, field.name), stored):
        object.__setattr__(value, field.name, stored)  # the model may be frozen
