"""Dumps an instance with the constant defaults that its standard dataclasses have only in their class.

If a row lacks such a field, msgspec leaves it out of the instance's `__dict__`, and then does not dump it. A
backfill would never store it.
"""

from functools import lru_cache
from typing import Any

from neumann.client.typed import compare, convert, schema
from neumann.format.command import pack_value, unpack_value


def dump(value: Any, in_pydantic: bool = False) -> Any:
    """Return the plain form of a model's instance, as `convert.dump` does, but with those defaults."""
    plain = convert.dump(value, in_pydantic)
    traits = schema.traits(value.__class__)
    if traits.has_class_defaults and not traits.has_pydantic_dataclass:  # That path dumps all fields.
        _add_defaults(value, plain)
    return plain


def _add_defaults(value: Any, plain: Any) -> None:
    """Add the missing defaults of the dataclasses in `value` to `plain`, except those that do not fit."""
    cls = value.__class__
    if isinstance(plain, dict) and schema.is_model(cls) and not schema.is_pydantic(cls):
        # HOT PATH of a put: usually nothing is missing, and a long list of numbers must not be walked.
        for name in schema.fields_with_class_defaults_inside(cls):
            if name in plain:
                _add_defaults(getattr(value, name), plain[name])

        fields = schema.fields(cls)
        if len(plain) < len(fields):
            from msgspec import UNSET

            for name, field in fields.items():
                is_missing = name not in plain and field.is_init and field.default is not UNSET
                if is_missing and getattr(value, name, UNSET) is field.default and _default_fits(cls, field):
                    plain[name] = convert.dump(field.default)
    elif isinstance(value, schema.DICTS) and isinstance(plain, dict):
        _add_defaults(list(value.values()), list(plain.values()))
    elif isinstance(value, list | tuple | set | frozenset) and isinstance(plain, list | tuple):
        for item, dumped in zip(value, plain, strict=False):
            _add_defaults(item, dumped)


@lru_cache(schema.CACHED_MAX)
def _default_fits(cls: type, field: schema.Field) -> bool:
    """Return whether a field's constant default would be read back unchanged, unlike in `note: str = None`.

    To store any other would change the field, or make the write fail.
    """
    if schema.is_type_parameter(field.annotation):  # An instance does not tell whether it is a `Box[int]`.
        return False

    try:
        stored = unpack_value(pack_value(convert.dump(field.default)))
        loaded = convert.load_field(cls, field, stored, in_pydantic=False)
        return compare.difference(field.default, loaded) is None
    except Exception:  # A custom type may raise anything.
        return False
