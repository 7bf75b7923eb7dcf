"""The parameters and the result of a SQL statement. A client needs them without the engine, statement.py."""

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from typing import overload

from neumann.storage.query.columns import SqlValue

Params = Sequence[object] | Mapping[str, object]
"""The values for `?` in order, or for `:name`."""

UNKNOWN_TABLE = "unknown_table"
"""The `reason` in the detail of the error for a table that has no rows, and was not opened."""


class _WithWarnings:
    """Gives a result a slot for its warnings. A serializer would show them if they were a field."""

    __slots__ = ("_warnings",)


@dataclasses.dataclass(frozen=True, slots=True)
class QueryResult(_WithWarnings, Sequence[tuple[SqlValue, ...]]):
    """The rows of a statement, as a sequence of tuples.

    Attributes:
        columns: The name of each column.
        rows: The rows, as a list.
        index: The log index of the state that the statement has read.
    """

    columns: list[str]
    rows: list[tuple[SqlValue, ...]]
    # This hides the method `Sequence.index`, which would become the default without `field`.
    index: int = dataclasses.field()  # type: ignore[assignment]

    def __len__(self) -> int:
        return len(self.rows)

    def __iter__(self) -> Iterator[tuple[SqlValue, ...]]:
        return iter(self.rows)

    @overload
    def __getitem__(self, position: int) -> tuple[SqlValue, ...]: ...
    @overload
    def __getitem__(self, position: slice) -> list[tuple[SqlValue, ...]]: ...
    def __getitem__(self, position: int | slice) -> tuple[SqlValue, ...] | list[tuple[SqlValue, ...]]:
        return self.rows[position]


def warnings_of(result: QueryResult) -> list[str]:
    """Return all warnings for a result that `statement.run` has produced in this process."""
    return list(getattr(result, "_warnings", ()))
