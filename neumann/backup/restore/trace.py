"""A replay that reports what each entry writes. Only a replay knows which entries had an effect."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from neumann.backup.archive.timelines import Stretch
from neumann.backup.restore.replay import Replay
from neumann.env.interfaces import Disk
from neumann.format.frame import FrameHeader
from neumann.format.history import History
from neumann.format.manifest import Manifest
from neumann.format.table import Version
from neumann.storage.machine.apply import Lookup, Rows, apply_data, derive_rows
from neumann.storage.store.cache import BlockCache
from neumann.storage.store.view import View

_CACHE_BYTES = 64 * 1024 * 1024


class AppliedEntry(NamedTuple):
    """An entry with the rows that it writes. Its lookups are valid only until the observer returns."""

    index: int  # type: ignore[assignment]  # shadows tuple.index
    time_ns: int
    history: History
    written: Rows
    before: Lookup

    def after(self, row: str) -> Version | None:
        """Look up a row in the state after this entry."""
        return self.written.get(row) or self.before(row)


Observer = Callable[[AppliedEntry], None]


class TracedReplay(Replay):
    """Calls `observe` for each entry after `start_index` that has an effect."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        snapshot: Manifest,
        stretches: Sequence[Stretch],
        start_index: int,
        observe: Observer,
    ) -> None:
        super().__init__(disk, directory, snapshot, stretches, BlockCache(_CACHE_BYTES))
        self._start_index = start_index
        self._observe = observe
        self._start: View | None = None

    def views(self) -> tuple[View, View]:
        """After `run`, return the rows at `start_index` and at the end. Both outlive the directory."""
        end = self._view()
        return self._start or end, end

    def _view(self) -> View:
        return View(dict(self._rows or {}), (), list(self._tables))

    def _apply(self, header: FrameHeader, commands: Sequence[object] | None, frame: bytes) -> None:
        if header.last_index <= self._start_index:
            super()._apply(header, commands, frame)
            return
        rows = self._make_rows()
        history = self._stretches[self._number].history

        def lookup(row: str) -> Version | None:
            return rows.get(row) or self._lookup(row)

        # The machine decides on a whole frame. Its rows are then derived again, one entry at a time.
        skipped = set(apply_data(self._state, header, commands, {}, lookup).skipped)
        for index, command in zip(
            range(header.first_index, header.last_index + 1), commands or (), strict=False
        ):
            if index in skipped:
                continue
            written: Rows = {}
            derive_rows(header._replace(first_index=index, last_index=index), [command], (), written)
            if index > self._start_index:
                self._start = self._start or self._view()
                self._observe(AppliedEntry(index, header.time_ns, history, written, lookup))
            rows.update(written)
        self._unflushed_rows = len(rows)
