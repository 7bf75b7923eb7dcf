"""Lets a dataclass load the pickles of releases in which it had fewer fields."""

from dataclasses import fields
from typing import Any, TypeVar

T = TypeVar("T")


def accepts_older_pickles(kind: type[T]) -> type[T]:
    """Decorate a frozen dataclass with slots, so that the fields that a pickle lacks get their defaults.

    Such a class is pickled by position, so a new field must come last and have a default.
    """
    # In Python 3.11.2, `dataclass` would replace a `__setstate__` that the class defines itself.
    kind.__setstate__ = _set_state  # type: ignore[attr-defined]
    return kind


def _set_state(self: Any, values: list[object]) -> None:
    for position, field in enumerate(fields(self)):
        object.__setattr__(self, field.name, values[position] if position < len(values) else field.default)
