"""Replays the log between two states, and reports each entry that had an effect."""

from __future__ import annotations

from collections.abc import Sequence

from neumann.backup.archive import timelines
from neumann.backup.archive.catalog import describe_gap
from neumann.backup.restore.path import Stop, follow_log
from neumann.backup.restore.plan import Plan
from neumann.backup.restore.replay import copy_tables
from neumann.backup.restore.trace import Observer, TracedReplay
from neumann.env.interfaces import Env
from neumann.errors import ArchiveGap
from neumann.progress import Progress
from neumann.storage.store.view import View


class Span:
    """The log from the state of one plan to that of another, which continues it.

    Raises ArchiveGap or Corrupt unless all of it is intact, even if both states can be restored.
    """

    def __init__(self, first: Plan, last: Plan) -> None:
        cut = last.path.cut
        self._start = first.path
        self._last = last
        self._stretches = timelines.stretches(cut.history)
        stop = Stop(position=(len(self._stretches) - 1, cut.index))
        reach = follow_log(last.catalog, self._stretches, first.path.snapshot, stop, bodies=True)
        if not reach.complete:
            error = reach.error or ArchiveGap(
                describe_gap(cut.history.timeline, reach.cursor.index + 1, cut.index)
            )
            error.remedy = (
                error.remedy or "restore the missing files, or choose both bounds on one side of them"
            )
            raise error
        self._parts = reach.parts
        rows = sum(table.rows for table in first.path.snapshot.manifest.tables)
        self.work = rows + sum(part.through_index - part.after_index for part in reach.parts)

    def replay(self, env: Env, observe: Observer, progress: Progress) -> tuple[View, View]:
        """Replay in the directory of the later plan. Returns the rows at both ends."""
        root = self._last.request.root
        base = self._start.snapshot
        env.disk.make_dirs(root)
        copied = 0
        for table in base.manifest.tables:
            copy_tables(env.disk, base.directory, root, [table], root, env.backends)
            copied += table.rows
            progress(copied, self.work)

        def report(replayed: int, _: int) -> None:
            progress(copied + replayed, self.work)

        replay = TracedReplay(env.disk, root, base.manifest, self._stretches, self._start.cut.index, observe)
        replay.run(self._last.catalog, self._parts, self._last.path.cut.history, report)
        return replay.views()


def replay_spans(
    env: Env, spans: Sequence[Span], observe: Observer, progress: Progress | None
) -> list[tuple[View, View]]:
    """Replay each span, and report the progress of all as one count of copied rows and log entries."""
    total = sum(span.work for span in spans)
    finished = 0

    def report(done: int, _: int) -> None:
        if progress is not None:
            progress(finished + done, total)

    report(0, total)
    views = []
    for span in spans:
        views.append(span.replay(env, observe, report))
        finished += span.work
    return views
