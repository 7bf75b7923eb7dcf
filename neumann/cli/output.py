"""Terminal output: results on standard output, and remarks and progress bars on standard error.

Keys, values and names come from stored data, and may contain control characters. `write` and `remark` escape
them, so that the data cannot control the user's terminal.
"""

from __future__ import annotations

import io
import json
import os
import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from neumann.progress import UNKNOWN
from neumann.remedy import split_after_commands

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

Advance = Callable[[int, int], None]
"""Reports progress as (done, total), in entries, bytes or any other unit. It may be called often."""


_MINUTE_S = 60
_HOUR_S = 3600
_DAY_S = 86_400
_REDRAW_INTERVAL_S = 0.1
_BAR_CELLS = 20
_BAR_COLUMNS = 79
"""The width that a progress line should fit. One that wraps cannot be redrawn, and would fill the screen."""
_CLEAR_LINE = "\r\x1b[K"
_UNITS = ("B", "KB", "MB", "GB", "TB")
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff](?<!\x1b(?=\[[01]m))")
"""Characters that would control a terminal, or reorder what it shows. The sequences that turn bold on and off
are exempt, because `table` uses them. That exemption comes last, because a leading one slows the search."""


# --- the standard streams ------------------------------------------------------------------------


def keep_standard_streams() -> None:
    """Open /dev/null for each standard stream that is closed, as after `neumann >&- 2>&-`.

    Otherwise a data file would get that descriptor, and the output of a helper process would go into it.
    """
    # `os.open` returns the lowest free descriptor.
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(descriptor, True)  # noqa: FBT003
    os.close(descriptor)

    sys.stdout = sys.stdout or open(os.devnull, "w")  # noqa: SIM115
    sys.stderr = sys.stderr or open(os.devnull, "w")  # noqa: SIM115


def drop_unwritten() -> None:
    """Discard the output that a standard stream cannot write.

    Python flushes again at exit, and would replace our exit code if that failed too.
    """
    for stream in filter(None, (sys.stdout, sys.stderr)):
        try:
            stream.flush()
        except OSError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def write(text: str) -> None:
    """Print a result with its control characters escaped, and exactly one final newline."""
    try:
        sys.stdout.write(encodable(printable(text.rstrip("\n"))) + "\n")
        sys.stdout.flush()
    except OSError as error:
        error.filename = "standard output"
        raise


def is_standard_output(path: str | None) -> bool:
    """Return whether the value of an --output option names standard output.

    This compares names and not files: `--output /dev/null >/dev/null` does not ask for standard output.
    """
    return path in ("-", "/dev/stdout", "/dev/fd/1", "/proc/self/fd/1")


def prepare_for_rows() -> None:
    """Set up a redirected standard output for rows or changes, which another command may read back."""
    if not isinstance(sys.stdout, io.TextIOWrapper) or sys.stdout.isatty():
        return

    # import and revert expect UTF-8, whatever the locale.
    sys.stdout.reconfigure(encoding="utf-8")


def complete_partial_writes() -> None:
    """Make an unbuffered standard output write all that it is given, or raise."""
    # With PYTHONUNBUFFERED, Python silently drops the rest of a partial write. A buffer would cure that too,
    # but its flush at the exit would wait for a stalled reader, even after SIGTERM.
    if isinstance(sys.stdout, io.TextIOWrapper) and isinstance(sys.stdout.buffer, io.FileIO):
        file = _CompleteWrites(sys.stdout.fileno(), "w", closefd=False)
        sys.stdout = io.TextIOWrapper(file, sys.stdout.encoding, sys.stdout.errors, write_through=True)


class _CompleteWrites(io.FileIO):
    """An unbuffered file whose `write` takes all its bytes, or raises."""

    def write(self, data: ReadableBuffer, /) -> int:
        whole = rest = memoryview(data)
        while rest:
            rest = rest[os.write(self.fileno(), rest) :]
        return len(whole)


# --- escaping ------------------------------------------------------------------------------------


def encodable(text: str) -> str:
    """Replace the characters that the encoding of standard output lacks by JSON escapes."""
    encoding = sys.stdout.encoding or "utf-8"
    if encoding == "utf-8":
        return text
    return "".join(char if char.encode(encoding, "ignore") else json.dumps(char)[1:-1] for char in text)


def printable(text: str) -> str:
    """Replace control characters by JSON escapes, except line breaks and tabs."""
    return _CONTROL.sub(lambda match: match[0] if match[0] in "\n\t" else _escaped(match), text)


def one_line(text: object) -> str:
    """Escape a name or a stored text like `printable`, including its line breaks and tabs."""
    return _CONTROL.sub(_escaped, str(text))


def message(text: object, indent: int = 2) -> str:
    """Escape an error or a remedy like `one_line`, but continue on an indented line after each command."""
    return f"\n{' ' * indent}".join(map(one_line, split_after_commands(str(text))))


def _escaped(match: re.Match[str]) -> str:
    return json.dumps(match[0])[1:-1]


# --- tables and numbers --------------------------------------------------------------------------


def table(
    columns: Sequence[str], rows: Sequence[Sequence[object]], texts: Sequence[Sequence[str]] | None = None
) -> str:
    """Format rows as aligned columns under a heading, which is bold on a terminal.

    A column is right-aligned if its first value is an integer. `texts` replaces the usual text of each value.
    """
    columns = [one_line(name) for name in columns]
    cells = texts if texts is not None else [[_cell(value) for value in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(columns, *cells, strict=True)]
    right_aligned = [isinstance(value, int) for value in rows[0]] if rows else [False] * len(columns)

    lines = [_aligned_line(row, widths, right_aligned) for row in (columns, *cells)]
    if sys.stdout.isatty():
        lines[0] = f"\x1b[1m{lines[0]}\x1b[0m"
    return "\n".join(lines)


def fields(body: Mapping[str, object]) -> str:
    """Format a flat result as aligned lines of `name  value`."""
    width = max(map(len, body), default=0)
    return "\n".join(
        f"{name:<{width}}  {', '.join(map(one_line, value)) if isinstance(value, list) else _cell(value)}"
        for name, value in body.items()
    )


def labelled(label: str, *lines: str) -> list[str]:
    """Indent these lines to one column, with the label before the first."""
    return [f"{'' if number else label:<10} {message(line, 11)}" for number, line in enumerate(lines)]


def count(number: object) -> str:
    """Format an integer as "1,254,402", None as a dash, and anything else with `str`."""
    if isinstance(number, int):
        return f"{number:,}"
    return "-" if number is None else str(number)


def size(number: object) -> str:
    """Format bytes as "41 GB", and None as a dash. The units are decimal, as disks are sold."""
    if not isinstance(number, int | float):
        return "-"

    value, unit = float(number), 0
    while value >= 1000 and unit < len(_UNITS) - 1:
        value, unit = value / 1000, unit + 1
    return f"{value:.0f} {_UNITS[unit]}" if value >= 10 or unit == 0 else f"{value:.1f} {_UNITS[unit]}"


def duration(seconds: float) -> str:
    """Format a duration in a unit that suits it: 0.1 s, 19 s, 12 min, 3.5 h or 2.0 d."""
    if seconds < 10:
        return f"{seconds:.1f} s"
    if seconds < 2 * _MINUTE_S:
        return f"{seconds:.0f} s"
    if seconds < 2 * _HOUR_S:
        return f"{seconds / _MINUTE_S:.0f} min"
    if seconds < 2 * _DAY_S:
        return f"{seconds / _HOUR_S:.1f} h"
    return f"{seconds / _DAY_S:.1f} d"


def timeline_state(state: str) -> str:
    """Translate a timeline's `state` for display. Its values in JSON are released, so they cannot change."""
    words = {"lives": "current", "left": "superseded", "ended": "fenced", "may live": "may be in use"}
    return words.get(state, state)


def _cell(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return one_line(count(value))


def _aligned_line(cells: Sequence[str], widths: Sequence[int], right_aligned: Sequence[bool]) -> str:
    padded = (
        cell.rjust(width) if is_right else cell.ljust(width)
        for cell, width, is_right in zip(cells, widths, right_aligned, strict=True)
    )
    return "  ".join(padded).rstrip()


# --- progress ------------------------------------------------------------------------------------


@contextmanager
def progress(what: str, *, quiet: bool, in_bytes: bool = False) -> Iterator[Advance | None]:
    """Yield a function that draws a progress bar, or None if `quiet` or standard error is not a terminal.

    The bar is wiped at the end, even if the work fails, so that only the result remains.
    """
    if quiet or not sys.stderr.isatty():
        yield None
        return

    started_s = drawn_s = time.monotonic()

    def advance(done: int, total: int) -> None:
        nonlocal drawn_s
        now_s = time.monotonic()
        if now_s - drawn_s >= _REDRAW_INTERVAL_S:
            drawn_s = now_s
            draw(bar(what, done, total, now_s - started_s, in_bytes=in_bytes))

    try:
        yield advance
    finally:
        draw("")


def draw(line: str) -> None:
    """Replace the last line of the terminal."""
    sys.stderr.write(_CLEAR_LINE + line)
    sys.stderr.flush()


def remark(text: str) -> None:
    """Print one line to standard error. A progress bar continues below it."""
    sys.stderr.write((_CLEAR_LINE if sys.stderr.isatty() else "") + message(text) + "\n")


def bar(what: str, done: int, total: int, elapsed_s: float, in_bytes: bool = False) -> str:
    """Format the line of a progress bar. If `total` was too small, the bar stops at 100%.

    Example:
        replaying  [########............]   41%   512,000 of 1,254,377   3.0 s left
    """
    format_amount = size if in_bytes else count
    if total == UNKNOWN:
        return f"{what}  {format_amount(done)}"

    share = min(done / total, 1.0) if total > 0 else 1.0
    remaining = f"   {duration(elapsed_s * (1 - share) / share)} left" if share > 0 else ""
    figures = f"{share:4.0%}   {format_amount(done)} of {format_amount(max(total, done))}{remaining}"

    width = min(_BAR_CELLS, _BAR_COLUMNS - len(f"{what}  []  {figures}"))
    cells = ("#" * int(share * width)).ljust(width, ".")
    return f"{what}  [{cells}]  {figures}"
