"""Counts the reads of a statement."""

from __future__ import annotations

from typing import Any

from neumann.storage.store.view import View


class Counting(View):
    """Counts the rows and lookups that a statement reads."""

    def __init__(self, view: View) -> None:
        super().__init__(view._newest, view._frozen, view._tables)
        self.rows = self.points = 0

    def runs(self, *args: Any, **options: Any) -> Any:
        for run_ in super().runs(*args, **options):
            self.rows += len(run_.keys)
            yield run_

    def get(self, row: str) -> Any:
        self.points += 1
        return super().get(row)
