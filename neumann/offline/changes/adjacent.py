"""Reads many rows of a past state with one scan, if they are adjacent."""

from __future__ import annotations

from typing import NamedTuple

from neumann.storage.machine.apply import Lookup, Rows
from neumann.storage.store.view import View

GROUP_ROWS = 500
"""A scan reads a block of every table file, which fewer rows are not worth."""
_PAGE_BYTES = 1024 * 1024


class Wanted(NamedTuple):
    """The first and the last address of the rows that will be read, and their number."""

    first: str
    last: str
    rows: int

    @property
    def is_worth_a_scan(self) -> bool:
        return self.rows >= GROUP_ROWS


def lookup_for(wanted: Wanted, view: View) -> Lookup:
    """One scan covers rows that are adjacent or absent. Those beyond its page are read one by one."""
    if not wanted.is_worth_a_scan:
        return view.get
    first, last, rows = wanted
    page: Rows = {}
    page_bytes = 0
    for run in view.versions(first, last + "\0"):  # Deleted rows count too: any number may lie in between.
        page.update(zip(run.keys, zip(run.values, run.revisions, run.times, strict=True), strict=True))
        page_bytes += sum(map(len, filter(None, run.values)))
        if len(page) >= rows or page_bytes >= _PAGE_BYTES:
            break
    covered = next(reversed(page), last)
    return lambda address: page.get(address) if first <= address <= covered else view.get(address)
