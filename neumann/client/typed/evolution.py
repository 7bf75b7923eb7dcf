"""Rows that were written with another version of their model: they have more fields, or fewer."""

from __future__ import annotations

from datetime import date, time
from functools import lru_cache
from typing import Any

from neumann.client.typed import convert, schema
from neumann.client.typed.compare import is_changed

_CONSTANT_FACTORIES = (list, dict, set, frozenset, tuple, str, bytes, int, float, bool)


def unknown_fields(model: Any, plain: Any) -> dict[Any, Any]:
    """Return the top-level fields of a stored value that the model does not read."""
    known = _known_names(model)
    if known is None or not isinstance(plain, dict) or known.issuperset(plain):
        return {}
    return {name: item for name, item in plain.items() if name not in known}


@lru_cache(schema.CACHED_MAX)
def _known_names(model: Any) -> frozenset[object] | None:
    """None if the instance holds every field. A pydantic dataclass is stored without its extras."""
    has_extras = schema.config(model).get("extra") == "allow" and not schema.is_pydantic_dataclass(model)
    if has_extras or schema.is_root_model(model):
        return None
    fields = schema.fields(model)
    return frozenset({*fields, *(path[0] for field in fields.values() for path in field.aliases)})


def unstable_fields(value: Any, plain: Any) -> list[str]:
    """Return the paths of the fields that a stored value lacks, and that another read would fill differently.

    `value` is what was read from `plain`."""
    if not isinstance(plain, dict | list):
        return []
    if isinstance(value, dict | list | tuple):  # One put has written all items, so the first stands for all.
        return unstable_fields(_first(value), _first(plain))
    generated, nested = watched_fields(value.__class__)
    if schema.is_root_model(type(value)):
        return unstable_fields(value.root, plain)
    if not isinstance(plain, dict):
        return []
    paths = [name for name in generated if name not in plain and _is_unstable(value, name, plain)]
    for name in nested:
        paths += [f"{name}.{path}" for path in unstable_fields(getattr(value, name, None), plain.get(name))]
    return paths


@lru_cache(schema.CACHED_MAX)
def watched_fields(cls: Any) -> tuple[frozenset[str], tuple[str, ...]]:
    """Return the fields whose default factory may vary, and the fields that hold models with such fields."""
    nested = tuple(
        name
        for name, field in schema.fields(cls).items()
        if any(map(_generated, schema.models_in(field.annotation)))
    )
    return _generated(cls), nested


def _generated(cls: Any) -> frozenset[str]:
    return frozenset(
        name
        for name, field in schema.fields(cls).items()
        if field.is_stored
        and field.factory
        and field.factory not in _CONSTANT_FACTORIES
        and not name.startswith("_")
    )


def _is_unstable(value: Any, name: str, plain: dict[Any, Any]) -> bool:
    field = schema.fields(value.__class__)[name]
    if field.aliases and name in convert.by_name(type(value), plain):
        return False
    return _factory_of(field).varies(getattr(value, name, None))


class _Factory:
    """Finds out whether the default factory of a field returns different values."""

    def __init__(self, field: schema.Field) -> None:
        assert field.factory is not None
        self._create = field.factory
        self._sample = field.factory()
        self._has_varied = isinstance(self._sample, date | time)  # Today's date would differ only tomorrow.

    def varies(self, read: Any) -> bool:
        """A hook may have changed the value that was `read`, so the factory has to confirm a difference."""
        if not self._has_varied and read != self._sample:
            self._has_varied = is_changed(self._create(), self._sample)
        return self._has_varied


_factory_of = lru_cache(schema.CACHED_MAX)(_Factory)


def _first(items: Any) -> Any:
    return next(iter(items.values() if isinstance(items, dict) else items), None)
