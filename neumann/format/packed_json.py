"""Converts a stored value to its JSON form (values.py), for HTTP responses and exports."""

import sys
from collections.abc import Callable
from functools import cache
from typing import Annotated, Any

from neumann.format import values
from neumann.format.command import unpack_value

_ORDINARY_LEVELS = 6
"""How deep an ordinary value may be nested. The size of its decoder doubles with each level."""


def to_json(packed: bytes) -> Any:
    """Convert a packed value to the form that `json.dumps` takes."""
    # Most values are the same in JSON. A typed decoder proves that much faster than a walk in Python.
    if not values.may_have_tag(packed):
        try:
            return _ordinary_decoder()(packed)
        except ValueError:
            pass
    return values.plain(unpack_value(packed))


@cache
def _ordinary_decoder() -> Callable[[bytes], Any]:
    """Return a function that unpacks a value, or raises ValueError unless it is ordinary JSON."""
    import msgspec  # A node, and a command such as `get`, start faster without it.

    finite = Annotated[float, msgspec.Meta(ge=-sys.float_info.max, le=sys.float_info.max)]
    scalar = ordinary = bool | int | finite | str | None
    for _ in range(_ORDINARY_LEVELS):
        ordinary = scalar | list[ordinary] | dict[str, ordinary]  # type: ignore[valid-type]
    return msgspec.msgpack.Decoder(ordinary).decode
