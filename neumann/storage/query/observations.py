"""Collects the evidence for warnings.py while a virtual table reads its rows."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from neumann.storage.query.affinity import Affinity
from neumann.storage.query.as_numbers import KeyLengths
from neumann.storage.query.columns import first_row, fold_of, hidden_fields, lacking_fields
from neumann.storage.store.stored_types import ABSENT
from neumann.storage.store.view import View


class Observations:
    """What one run of a statement has seen in the rows of one table.

    Attributes:
        used: The fields that the statement reads, with their types.
        watched: The fixed columns (key, revision, time) that the statement uses, and that may hide a field.
        hidden: A watched column moves here when a row has a field of its name.
        defaulted: The used fields that have a default in the model of a typed table.
        lacking: A defaulted field moves here when a row lacks it.
        key_lengths: Collects the keys, but only if the statement relies on them sorting like numbers.
    """

    def __init__(self, view: View, table: str) -> None:
        self.used: dict[str, Affinity] = {}
        self.watched: set[str] = set()
        self.hidden: set[str] = set()
        self.defaulted: frozenset[str] = frozenset()
        self.lacking: set[str] = set()
        self.key_lengths: KeyLengths | None = None
        self._view = view
        self._table = table
        self._has_used_index = False

    def watch_fields(self, used: dict[str, Affinity], defaults: Collection[str]) -> None:
        """Record the fields that the statement reads, and start to watch those among `defaults`."""
        self.used = used
        used_folds = {*map(fold_of, used)}
        self.defaulted = frozenset(field for field in defaults if fold_of(field) in used_folds)

    def inspect(self, values: Sequence[bytes | None]) -> None:
        """Look for hidden and for lacking fields in these packed values."""
        if self.watched:
            self.hidden |= hidden_fields(values, self.watched)
            self.watched -= self.hidden
        self.inspect_defaults(values)

    def inspect_defaults(self, values: Sequence[bytes | None]) -> None:
        """Look only for lacking fields."""
        if self.defaulted:
            self.lacking |= lacking_fields(values, self.defaulted)
            self.defaulted -= self.lacking

    def inspect_skipped_rows(self) -> None:
        """Look for lacking fields in the rows that an index has skipped.

        The index knows whether a row lacks its own fields. For other fields, try the table's first row.
        """
        absent = {field for field, affinity in self.used.items() if ABSENT in affinity.indexed_types}
        self.lacking |= absent & self.defaulted
        if not self._has_used_index:
            self._has_used_index = True
            self.inspect(first_row(self._view, self._table))
