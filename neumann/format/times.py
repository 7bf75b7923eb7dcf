"""Times as text for people: RFC 3339 in UTC, always with a Z. The code holds time as ns since 1970."""

from datetime import UTC, datetime
from functools import lru_cache

NS_PER_S = 1_000_000_000
_TWO_DIGITS = tuple(f"{number:02}" for number in range(60))
"""A scan of SQL may format the time of each row, and a format specification is slow."""


@lru_cache(256)  # All rows of a batch have one time.
def time_text(time_ns: int, digits: int = 9) -> str:
    """Format a time like `2024-01-15T10:29:59.981000000Z`, with `digits` digits after the point.

    Nine digits are exact: as a recovery target, the time of an entry then selects that entry. For other
    times, fewer digits (0, 3 or 6) are easier to read. The rest is truncated, not rounded.
    """
    assert time_ns >= 0 and digits in (0, 3, 6, 9)
    seconds, rest = divmod(time_ns, NS_PER_S)
    days, second = divmod(seconds, 86_400)
    clock = f"{_TWO_DIGITS[second // 3600]}:{_TWO_DIGITS[second // 60 % 60]}:{_TWO_DIGITS[second % 60]}"
    fraction = "." + str(rest).zfill(9)[:digits] if digits else ""
    return f"{_day_text(days)}T{clock}{fraction}Z"


@lru_cache(1024)  # each row over HTTP has a time, and strftime is slow
def _day_text(days: int) -> str:
    return datetime.fromtimestamp(days * 86_400, UTC).strftime("%Y-%m-%d")
