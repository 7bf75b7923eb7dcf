"""Parses recovery targets and times as people write them. No I/O.

A time can have these forms:

    2024-01-15T10:30:00Z            ISO 8601, also with a space, or without the separators - and :
    Mon Jan 15 10:30:00 UTC 2024    the output of common tools, which starts with a weekday
    1705314600                      seconds since 1970
    10 minutes ago                  relative, if the caller passes the current time

A date needs a zone: `Z`, `UTC` or an offset. In the first and third form, seconds may have nine decimals.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from enum import Enum
from typing import NamedTuple

from neumann.errors import BadInput
from neumann.format.names import parse_snapshot
from neumann.format.times import NS_PER_S, time_text

_TIME = re.compile(
    r"(\d{4})-?(\d\d)-?(\d\d)(?:[Tt]| +)(\d\d):?(\d\d)(?::?(\d\d)(?:[.,](\d{1,9}))?)?"
    r" *(?:([Zz]|UTC|GMT)|([+-]\d\d):?(\d\d)?(?: [A-Z]+)?|(?P<zone>[A-Za-z][\w/+-]*))?"
)
_EPOCH = re.compile(r"@?(\d{9,10})(?:[.,](\d{1,9}))?")
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_MONTH = rf"(?ai:({'|'.join(_MONTHS)})[a-z]*)"
_WITH_WEEKDAY = re.compile(
    rf"[A-Z][a-z][a-z],? (?:(\d\d?)[ -]{_MONTH}|{_MONTH} (\d\d?)),?(?:[ -](\d\d|\d\d\d\d),?)?"
    r" (\d\d?)(:\d\d(?::\d\d)?)(?: ([AP]M))?(?: (\d{4}))?"
    r" (?:UTC|GMT|(?:UTC|GMT)?([+-]\d\d:?\d\d)(?: [A-Z]{3,5})?)(?: (\d{4}))?(?: \(.*\))?"
)
"""As `date -u`, `date -R`, `git log` and JavaScript print it. The year has one of three positions."""
_AGO = re.compile(
    r"([0-9]{1,9}) *(s|secs?|seconds?|m|mins?|minutes?|h|hours?|d|days?|w|weeks?) +ago", re.IGNORECASE
)
_SHIFTED_CLOCK = re.compile(r"\d *(?:[ap]\.?m\b|[a-z/]+ ?[+-]\d)", re.IGNORECASE)
"""As in 10:30 PM or 10:30 UTC+2. A hint that repeated those digits with a Z would name another time."""
_NAME = re.compile(r"[A-Za-z][\w.-]*")
"""No time has this form, but most names of backups and restore points do."""
_UNIT_S = {"s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 7 * 86_400}
_LATEST = "latest"
_LIKE = "write it like 2024-01-15T10:30:00Z"


class TargetKind(Enum):
    """What a target names."""

    TIME = "time"
    INDEX = "index"
    NAME = "name"
    LATEST = "latest"
    BACKUP = "backup"
    """By name or id. backup/restore/prepare.py turns it into an index before a plan is made."""


class Target(NamedTuple):
    """A recovery target. `kind` says which of `time_ns`, `index` and `name` applies.

    `text` is what the operator wrote, for messages. A time includes the frame of exactly that time. With
    `exclusive`, a restore stops just before the frame, entry or restore point.
    """

    kind: TargetKind
    text: str
    time_ns: int = 0
    index: int = 0  # type: ignore[assignment]  # shadows tuple.index
    name: str = ""
    exclusive: bool = False
    is_relative: bool = False
    """Whether the time was written like "10 minutes ago"."""


LATEST = Target(TargetKind.LATEST, _LATEST)
"""The end of the log."""


def parse_target(
    until: str | None = None,
    until_index: int | None = None,
    until_name: str | None = None,
    exclusive: bool = False,
    *,
    backup: str | None = None,
    now_ns: int = 0,
) -> Target:
    """Build the target that a command's options name. Raises BadInput unless there is just one valid target.

    `until` is "latest" or a time. With `now_ns`, it may be relative, like "10 minutes ago".
    """
    if [until, until_index, until_name, backup].count(None) != 3:
        raise BadInput(
            "name one recovery target",
            remedy="--until 2024-01-15T10:30:00Z, --until latest, --until-index N or --until-name NAME",
        )

    if backup is not None:
        return Target(TargetKind.BACKUP, f"backup {backup!r}", name=backup, exclusive=exclusive)
    if until_index is not None:
        if until_index < 0:
            raise BadInput(f"--until-index {until_index}: an index is 0 or more")
        return Target(TargetKind.INDEX, f"index {until_index}", index=until_index, exclusive=exclusive)
    if until_name is not None:
        return Target(TargetKind.NAME, f"restore point {until_name!r}", name=until_name, exclusive=exclusive)
    assert until is not None
    if until == _LATEST:
        if exclusive:
            raise BadInput("--exclusive needs a target that is a specific point; latest is not")
        return LATEST

    # Two likely mistakes get a remedy of their own.
    if until.lower() == "now":
        raise BadInput(f"invalid time {until!r}", remedy="for the newest archived state, use --until latest")
    if _NAME.fullmatch(until) or parse_snapshot(until) is not None:
        raise BadInput(
            f"invalid time {until!r}",
            remedy=f"{_LIKE} or '1 day ago', or use latest; "
            f"if it names a backup or a restore point, use --until-name {until}",
        )

    time_ns = parse_time(until, now_ns)
    is_relative = _AGO.fullmatch(until.strip()) is not None
    text = f"{time_text(time_ns)} ({until})" if is_relative else until
    return Target(TargetKind.TIME, text, time_ns=time_ns, exclusive=exclusive, is_relative=is_relative)


def parse_time(text: str, now_ns: int = 0) -> int:
    """Convert a time in one of the module's forms to nanoseconds since 1970, or raise BadInput."""
    text = text.strip()
    if now_ns and (ago := _AGO.fullmatch(text)) is not None:
        return max(0, now_ns - int(ago[1]) * _UNIT_S[ago[2][0].lower()] * NS_PER_S)
    if (epoch := _EPOCH.fullmatch(text)) is not None:
        return int(epoch[1]) * NS_PER_S + _fraction_ns(epoch[2])
    match = _TIME.fullmatch(_as_iso(text) or text)
    if (match is None or match["zone"]) and _SHIFTED_CLOCK.search(text):
        raise BadInput(
            f"invalid time {text!r}",
            remedy="write it as YYYY-MM-DDTHH:MM:SS+HH:MM, with the 24-hour clock and your offset from UTC",
        )
    if match is None:
        raise BadInput(f"invalid time {text!r}", remedy=_LIKE)

    year, month, day, hour, minute, second, fraction, utc, offset_h, offset_min, zone = match.groups()
    written = f"{year}-{month}-{day}T{hour}:{minute}:{second or '00'}"
    if utc is None and offset_h is None:
        exact = written + (f".{fraction}" if fraction else "")
        why = f"the zone {zone} has no fixed offset" if zone else "it has no time zone"
        raise BadInput(
            f"ambiguous time {text!r}: {why}",
            remedy=f"write {exact}Z if that is UTC, or {exact}+HH:MM with your offset from UTC on that day",
        )

    try:
        parsed = datetime.fromisoformat(f"{written}{offset_h or '+00'}:{offset_min or '00'}")
    except ValueError as error:
        raise BadInput(f"invalid time {text!r}: {error}", remedy=_LIKE) from error
    seconds = int(parsed.timestamp())
    if seconds < 0:
        raise BadInput(f"{text!r} is before 1970", remedy=_LIKE)
    return seconds * NS_PER_S + _fraction_ns(fraction)


def is_time(text: str) -> bool:
    """Return whether the text looks like a time. `parse_time` may still refuse it, as for a missing zone."""
    text = text.strip()
    return any(form.fullmatch(_as_iso(text) or text) for form in (_AGO, _EPOCH, _TIME))


def datetime_text(time: object) -> str:
    """Format an aware datetime as text. Raises BadInput for anything else."""
    if not isinstance(time, datetime) or time.utcoffset() is None:
        raise BadInput(f"{time!r} is not an aware datetime", remedy="use datetime.now(UTC), or add a tzinfo")
    microseconds = (time - datetime.fromtimestamp(0, UTC)) // timedelta(microseconds=1)
    return time_text(max(0, microseconds) * 1000)


def _as_iso(text: str) -> str:
    """Rewrite a time that starts with a weekday as ISO 8601. Return "" for any other text."""
    if (match := _WITH_WEEKDAY.fullmatch(" ".join(text.split()))) is None:
        return ""
    day, month, month_first, day_second, year, hour, rest, half, year_second, offset, year_last = (
        match.groups()
    )
    years, hours = [one for one in (year, year_second, year_last) if one], int(hour)
    if len(years) != 1 or (half and not 1 <= hours <= 12):
        return ""
    if half:
        hours = hours % 12 + (12 if half == "PM" else 0)
    year = years[0] if len(years[0]) == 4 else f"20{years[0]}"
    month_number = _MONTHS.index((month or month_first).lower()) + 1
    return f"{year}-{month_number:02}-{int(day or day_second):02}T{hours:02}{rest}{offset or 'Z'}"


def _fraction_ns(digits: str | None) -> int:
    return int((digits or "0").ljust(9, "0"))
