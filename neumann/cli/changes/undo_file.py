"""The files of changes that revert writes and reads."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

from neumann.cli import output, settings
from neumann.client.undo.revert_batch import Step
from neumann.client.undo.row_change import RowChange
from neumann.offline.changes.lines import change_line, mark_pending, read_changes, with_pending
from neumann.offline.tools.import_reader import utf8_lines
from neumann.offline.tools.journal import PENDING_SUFFIX, LineJournal
from neumann.offline.tools.streams import rewindable

_LINES_AT_ONCE = 50
"""Editing many lines as one string saves calls, but a whole batch could take gigabytes."""
_UNKNOWN_INDEX: Any = "\0"
"""Stands for the index until the commit. JSON escapes this character, so no line has it elsewhere."""


class UndoFile:
    """The `Journal` of a revert. It encodes each line only once."""

    def __init__(self, journal: LineJournal) -> None:
        self._journal = journal
        self._texts: list[str] = []  # Each is a group of lines.

    def prepare(self, steps: list[Step], now_ns: int) -> None:
        self._texts = []
        for first in range(0, len(steps), _LINES_AT_ONCE):
            group = steps[first : first + _LINES_AT_ONCE]
            lines = [change_line(step.own_change(_UNKNOWN_INDEX, now_ns)) for step in group]
            self._texts.append("\n".join(lines))
        self._journal.prepare(mark_pending(text.replace(_UNKNOWN_INDEX, "0")) for text in self._texts)

    def commit(self, index: int) -> None:
        self._journal.commit(text.replace(_UNKNOWN_INDEX, str(index)) for text in self._texts)

    def abort(self) -> None:
        self._journal.abort()


def read_input(path: str, encoding: str) -> Iterator[RowChange]:
    """Yield the changes of --input, with the pending batch of an interrupted revert."""
    pending_path = path + PENDING_SUFFIX
    if path == "-" or not os.path.exists(settings.absolute(pending_path)):
        return _read(path, encoding, may_be_torn=path.endswith(PENDING_SUFFIX))
    output.remark(f"also reading {pending_path}, the last batch of an interrupted revert")
    return with_pending(_read(path, encoding, may_be_torn=True), _read(pending_path, "", may_be_torn=True))


def _read(path: str, encoding: str, *, may_be_torn: bool) -> Iterator[RowChange]:
    with ExitStack() as stack:
        file = sys.stdin.buffer if path == "-" else stack.enter_context(open(settings.absolute(path), "rb"))
        lines = utf8_lines(stack.enter_context(rewindable(file)), encoding)
        yield from read_changes(lines, path, may_be_torn=may_be_torn)
