"""Finds out which program wrote a log entry.

An entry carries only the id of its client session, which is the index at which the session was opened. Just
after that, a client may log a naming entry (format/naming.py), which ties the session to a `ProgramRun`: one
run of a program. That entry can be older than the window of the log that a history reads.
"""

from collections.abc import Container, Iterator
from typing import Any

from neumann.backup.archive.catalog import Catalog, LogPart
from neumann.backup.archive.log_keys import NO_END
from neumann.backup.archive.reader import SegmentFile
from neumann.backup.replay.log_frames import frames_in
from neumann.errors import ColdObject, Corrupt
from neumann.format.command import decode_body, session_in
from neumann.format.frame import HEADER_BYTES, Kind
from neumann.format.ids import Timeline
from neumann.format.naming import UNNAMED, ProgramRun, read_naming


def commands_in(catalog: Catalog, part: LogPart) -> Iterator[tuple[int, int, Any]]:
    """Yield the index, the time and the command of each data entry in `part`, even if it had no effect."""
    for _, _, header, frame in frames_in(catalog, part):
        if header.kind is Kind.DATA:
            for index, command in enumerate(decode_body(frame[HEADER_BYTES:]) or (), header.first_index):
                if part.after_index < index <= part.through_index:
                    yield index, header.time_ns, command


class Names:
    """Looks up and caches the writers of the sessions on one timeline and its ancestors.

    Attributes:
        unreadable: The sessions that may have a name in log that has expired, is corrupt, or is in cold
            storage. They are reported as unnamed.
    """

    def __init__(self, catalog: Catalog) -> None:
        self.unreadable: set[int] = set()
        self._catalog = catalog
        self._writers = {0: ProgramRun(UNNAMED, 0)}
        self._sessions_by_segment: dict[str, set[int]] = {}

    def add(self, session: int, writer: ProgramRun) -> None:
        """Record the writer of a session, unless it already has one."""
        self._writers.setdefault(session, writer)

    def writer_of(self, session: int, timeline: Timeline) -> ProgramRun:
        """Return the writer of a session that was used on this timeline."""
        if session not in self._writers:
            try:
                is_certain = self._search_name(session, timeline)
            except ColdObject, Corrupt, FileNotFoundError:  # Log before the window must not stop a repair.
                is_certain = False
            if not is_certain:
                self.unreadable.add(session)
            self.add(session, ProgramRun(UNNAMED, session))
        return self._writers[session]

    def sessions_of(self, writers: Container[ProgramRun]) -> set[int]:
        """Return the sessions of these writers, among those that were looked up or added."""
        return {session for session, writer in self._writers.items() if writer in writers}

    def _search_name(self, session: int, timeline: Timeline) -> bool:
        """Read the log from the opening of a session to its name or its first use, which soon follow.

        Returns False if a part of that log is missing, so that the name may have been missed.
        """
        reached = session
        for _, first_index in self._catalog.keys(timeline, session + 1, NO_END):
            segment = self._catalog.last_to_begin(timeline, first_index, bodies=True)
            if segment is None:
                continue
            last_index = self._catalog.scan(segment, bodies=True).last.index
            used = self._read_segment(segment, last_index)

            if session in self._writers:
                return True
            if first_index > reached + 1:  # The name may be in the gap before this segment.
                return False
            if session in used:  # A name would have come before the first use.
                return True
            reached = max(reached, last_index)
        return False

    def _read_segment(self, segment: SegmentFile, last_index: int) -> set[int]:
        """Record the names in a segment, and return the sessions that it uses. Each segment is read once."""
        if segment.path not in self._sessions_by_segment:
            used = set()
            whole_segment = LogPart(segment, 0, segment.previous.index, last_index)
            for _, _, command in commands_in(self._catalog, whole_segment):
                if session := session_in(command):
                    used.add(session)
                elif naming := read_naming(command):
                    self.add(*naming)
            self._sessions_by_segment[segment.path] = used
        return self._sessions_by_segment[segment.path]
