"""Seeded MessagePack values that are awkward in JSON and CSV, for the tests of conversions and exports."""

import math
import struct
import sys
from random import Random

import msgpack

_NAMES = ["", "a", "Fläche", "Fläché", "größe", "東京", "😀", "value", "revision"]
_TAGS = ["$bytes", "$ext", "$map", "$float", "$msgpack", "$other"]
_CELLS = ["=1", "-x", "'", " k ", 'say "hi"', "a,b", "\r", "\n", "\t", "\x7f", "\u2028", "\x1b[0m", "\x1b[2m"]
_NUMBERS = [0, -1, 2**53 + 1, 2**64 - 1, -(2**63), 0.0, -0.0, 1.0, 1e16, 1e-7, 5e-324, sys.float_info.max]
_NOT_JSON = [
    math.nan,
    math.inf,
    -math.inf,
    b"",
    b"\xff",
    msgpack.ExtType(5, b"x"),
    msgpack.Timestamp(1, 5),
]
_DEPTHS = [5, 6, 7, 149, 150, 151]
"""These surround the depths at which `to_json` leaves its fast path, and at which it stops converting."""

TEXTS = [*_NAMES, *_TAGS, *_CELLS]


def packed_value(random: Random, depth: int = 0) -> bytes:
    """Return a value, also in forms that only other libraries write: 32-bit floats and repeated keys."""
    weights = {"map": 40, "list": 8, "deep": 1, "not JSON": 2, "float": 5, "text": 25, "scalar": 19}
    if depth > 2:
        weights |= {"map": 0, "list": 0, "deep": 0}
    [kind] = random.choices(list(weights), list(weights.values()))
    count = random.randrange(5)

    match kind:
        case "map":
            items = (_packed_key(random) + packed_value(random, depth + 1) for _ in range(count))
            return b"\xde" + struct.pack(">H", count) + b"".join(items)
        case "list":
            return bytes([0x90 + count]) + b"".join(packed_value(random, depth + 1) for _ in range(count))
        case "deep":
            return b"\x91" * random.choice(_DEPTHS) + packed_value(random, depth=9)
        case "float":
            return random.choice([b"\xca" + random.randbytes(4), b"\xcb" + random.randbytes(8)])
        case "not JSON":
            return msgpack.packb(random.choice(_NOT_JSON))
        case "text":
            return msgpack.packb(random.choice(TEXTS))
    return msgpack.packb(random.choice([None, True, False, *_NUMBERS]))


def _packed_key(random: Random) -> bytes:
    is_text = random.random() < 0.98
    return msgpack.packb(random.choice(TEXTS if is_text else [1, True, None, 1.5, b"k"]))
