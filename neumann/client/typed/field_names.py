"""Works around a bug of msgspec 0.23, which takes a field's name that is not ASCII for the empty name.

For a dataclass, an attrs class or a TypedDict, msgspec compares a row's keys with the UTF-8 form that Python
caches in the name's string object. Such a name has none until C code has asked for it. Until then its field
is read as missing, or gets the value of a field without a name. storage/query/decoder.py avoids the same bug.
"""

from functools import lru_cache
from typing import Any

from neumann.client.typed.schema import CACHED_MAX


def prepare(annotation: Any) -> None:
    """Make msgspec recognize the name of each field that this type has, at any depth.

    Raises the same errors as a conversion, if msgspec does not support the type.
    """
    try:
        hash(annotation)
    except TypeError:  # `Annotated` may hold anything.
        _cache_utf8(annotation)
    else:
        _cache_utf8_once(annotation)


def _cache_utf8(annotation: Any) -> None:
    import msgspec

    # Equal strings do not share the cache, so walk msgspec's own description, which has the objects it uses.
    pending: list[object] = [msgspec.inspect.type_info(annotation)]
    seen: set[int] = set()  # A model may contain itself.
    while pending:
        part = pending.pop()
        if isinstance(part, msgspec.inspect.Field):
            msgspec.msgpack.encode(part.name)  # This fills the cache.
            pending.append(part.type)
        elif isinstance(part, tuple):
            pending += part
        elif isinstance(part, msgspec.inspect.Type) and id(part) not in seen:
            seen.add(id(part))
            pending += msgspec.structs.astuple(part)


_cache_utf8_once = lru_cache(CACHED_MAX)(_cache_utf8)
