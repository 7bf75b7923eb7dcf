"""Declares what a revert can learn from a diff or a history, beyond the changes themselves.

offline/changes/ implements `ChangeSource` from the log, and the revert's warnings use it. A list or a file of
changes has lost these facts.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple, Protocol, runtime_checkable

from neumann.client.undo.change import Change


class TransientRows(NamedTuple):
    """The rows of a table that clients created and deleted between the two states of a diff."""

    rows: int
    keys: tuple[str, ...]
    """The first few of them."""
    since: int
    """The index before the first of their deletes."""
    until: int
    """The index of the last of their deletes."""


class SplitTransactions(NamedTuple):
    """The log entries of which a revert undoes some rows, and leaves others."""

    entries: int
    tables: dict[str, int]
    """The number of writes that are left, by table."""
    indexes: tuple[int, ...]
    """The first few of these entries."""


class JobCounts(NamedTuple):
    """Numbers of jobs, by queue."""

    added: Counter[str]
    finished: Counter[str]


class Kept(NamedTuple):
    """Writes of a row that a revert does not undo."""

    table: str
    key: str
    entry: int
    """The log index of the newest of these writes."""
    includes_older: bool = True
    """Whether the writes before that entry stay too."""
    is_partial: bool = False
    """Whether a merge may still undo some of their fields."""

    @property
    def size(self) -> int:
        return len(self.key)


class ChangeSource(Protocol):
    """The internal side of a `RowChanges`, which keeps `Change` out of the public API."""

    cluster_id: str
    warnings: tuple[str, ...]
    field_warning: str
    """A warning that applies only if the revert selects fields."""
    where_fields: Collection[str]
    """The fields by whose values the changes were selected."""
    transient: dict[str, TransientRows]

    def remaining(self, *, consume: bool) -> Iterator[Change]:
        """Return the unread changes. They come from a store, so they need no validation."""

    def splits(self, kept: Iterable[Kept]) -> SplitTransactions:
        """Find the entries of which a revert undoes only a part."""

    def jobs(self, left_out: Iterable[Kept], *, with_separate: bool) -> JobCounts:
        """Count the jobs of the log entries with a change that is not left out.

        If whole writers (named programs) are selected, `with_separate` adds the jobs that they queued in
        other entries.
        """


@runtime_checkable
class _HasSource(Protocol):
    """`RowChanges`, which belongs to a higher layer."""

    _revert_source: ChangeSource


def source_of(changes: object) -> ChangeSource | None:
    """Return the source of a diff or a history, and None for any other iterable of changes."""
    return changes._revert_source if isinstance(changes, _HasSource) else None  # noqa: SLF001
