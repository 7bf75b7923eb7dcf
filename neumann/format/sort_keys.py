"""Encodes a stored value as bytes that compare as `find` compares the value. PURE.

The first byte is the type, and the types sort in the order of the constants below. No sort key is a prefix of
another, so several can be concatenated. Clients and nodes exchange sort keys, so the encoding of a kind must
never change. They are never stored.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

PLAIN = "plain"
DECIMAL = "decimal"
DATETIME = "datetime"
UUID_KIND = "uuid"

MISSING = b"\x01"
_NONE = b"\x02"
_BOOL = b"\x03"
_NUMBER = b"\x04"
_NAN = b"\x05"
_TEXT = b"\x06"
_BYTES = b"\x07"
_NAIVE = b"\x08"
_INSTANT = b"\x09"
INCOMPARABLE = b"\x0a"
"""A list, a map, an extension type, or a value that does not parse as its kind."""

_INVERTED = bytes(reversed(range(256)))
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
_pack_double = struct.Struct(">d").pack


def sort_key(kind: str, value: Any) -> bytes:
    """Return the sort key of an unpacked value. No value makes it raise."""
    if value is None:
        return _NONE
    try:
        return KINDS[kind](value)
    except (ValueError, ArithmeticError):
        return INCOMPARABLE


def _plain(value: Any) -> bytes:
    if type(value) is str:
        return _TEXT + _terminated(value.encode())
    if type(value) in (int, float):
        return _number(value)
    if type(value) is bool:
        return _BOOL + bytes([value])
    if type(value) is bytes:
        return _BYTES + _terminated(value)
    return INCOMPARABLE


def _terminated(data: bytes) -> bytes:
    return data.replace(b"\0", b"\0\xff") + b"\0\0"


def _signed(number: int, size: int) -> bytes:
    return (number + (1 << (8 * size - 1))).to_bytes(size, "big")


def _number(value: float) -> bytes:
    """The nearest float, and then the rounding error, which tells large integers apart."""
    nearest = float(value)
    if math.isnan(nearest):
        return _NAN
    magnitude = _pack_double(abs(nearest))
    ordered = b"\0" + magnitude.translate(_INVERTED) if nearest < 0 else b"\1" + magnitude
    error = value - int(nearest) if isinstance(value, int) else 0
    return _NUMBER + ordered + _signed(error, 2)


def _decimal(value: Any) -> bytes:
    """The sign, the exponent and the significant digits. It uses no arithmetic, which would round."""
    if type(value) not in (str, int, float):
        return INCOMPARABLE
    number = Decimal(str(value))
    if number.is_nan():
        return _NAN
    if number.is_zero():
        return _NUMBER + b"\1"
    if number.is_infinite():
        magnitude = b"\xff"
    else:
        digits = bytes(number.as_tuple().digits).rstrip(b"\0")
        magnitude = _signed(number.adjusted(), 8) + _terminated(digits)
    return _NUMBER + (b"\0" + magnitude.translate(_INVERTED) if number.is_signed() else b"\2" + magnitude)


def _datetime(value: Any) -> bytes:
    if type(value) is not str:
        return INCOMPARABLE
    moment = datetime.fromisoformat(value.upper())
    if moment.tzinfo is None:
        return _NAIVE + _signed((moment.replace(tzinfo=UTC) - _EPOCH) // _MICROSECOND, 8)
    return _INSTANT + _signed((moment - _EPOCH) // _MICROSECOND, 8)


def _uuid(value: Any) -> bytes:
    return _BYTES + UUID(value).bytes if type(value) is str else INCOMPARABLE


KINDS: dict[str, Callable[[Any], bytes]] = {
    PLAIN: _plain,
    DECIMAL: _decimal,
    DATETIME: _datetime,
    UUID_KIND: _uuid,
}
