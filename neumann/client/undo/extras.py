"""Adds attributes to a released named tuple, whose length, equality and pickles must stay compatible."""

from __future__ import annotations

from collections import UserList
from collections.abc import Iterable
from typing import Any, TypeVar

_Class = TypeVar("_Class", bound=type[Any])


def keeps_extras(cls: _Class) -> _Class:
    """Make copies, pickles and `_replace` keep the attributes that this subclass of a named tuple declares.

    A plain named tuple, as in release 0.6.0, cannot load a pickle with attributes. So they are attached to
    the argument of `_make`, where that release ignores them."""
    extended: Any = cls
    names = tuple(cls.__annotations__)

    def _make(subclass: Any, iterable: Iterable[Any]) -> Any:
        made = super(extended, subclass)._make(iterable)
        vars(made).update(getattr(iterable, "extras", {}))
        return made

    def reduce(self: Any) -> tuple[Any, ...]:
        items: Any = UserList(self)
        items.extras = vars(self)
        return self._make, (items,)

    def replace(self: Any, /, **fields: Any) -> Any:
        extras = {name: fields.pop(name) for name in names if name in fields}
        made = super(extended, self)._replace(**fields)
        vars(made).update(vars(self) | extras)
        return made

    extended._make = classmethod(_make)
    extended.__reduce__ = reduce
    extended._replace = extended.__replace__ = replace
    return cls
