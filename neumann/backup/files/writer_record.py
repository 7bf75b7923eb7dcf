"""Reads and writes the *writer record*, which names the instance that has a repository's store open.

No restore reads the record. node/protection/writer_decision.py has its rules, and docs/internals/format.md
its fields. All functions block.
"""

from typing import NamedTuple

from neumann.backends.base import Backend, ConcurrentWriter, Stored
from neumann.backup.files.record_format import decode_record, encode_record
from neumann.env.clock import sleep
from neumann.errors import ColdObject, Corrupt, Unavailable

KEY = "records/writer.json"
SILENCE_S = 10.0
"""A holder that leaves a question unanswered for this long counts as gone."""
ASKING_POLL_S = 0.5
"""How often the record is read while an answer is awaited."""
_INQUIRY_S_MAX = 3 * SILENCE_S
_LABEL = "writer"


class Record(NamedTuple):
    """The content of the writer record. The defaults stand for one that cannot be read.

    Attributes:
        number: Rises with each new holder, so that a late write of an earlier one replaces nobody.
        run: Identifies the holder's process.
        lock: Identifies its data directory, while its machine runs (env/place.py).
        is_asked: Whether somebody waits for a sign of life.
        answers: How often the holder has given one.
        is_inquiry: Whether that question comes from somebody who will not take the record (`inquire`).
        timeline: The holder's timeline, if its node was running when it last answered.
        origin: The `run` that has begun the numbering, which each successor inherits. It tells two
            repositories at one location apart. It is empty after a write of 0.18.0.
    """

    number: int = 0
    run: str = ""
    host: str = "an unknown host"
    directory: str = "an unknown directory"
    lock: str = ""
    is_closed: bool = False
    is_asked: bool = False
    answers: int = 0
    is_inquiry: bool = False
    timeline: str = ""
    origin: str = ""

    @property
    def is_awaited(self) -> bool:
        """Whether another instance has asked, and takes the record if it gets no answer."""
        return self.is_asked and not self.is_inquiry

    @property
    def where(self) -> str:
        return f"on {self.host}, in {self.directory}"


class FoundRecord(NamedTuple):
    """What a read has found. `record` is None if there is none, and `stored` also if it is unreadable."""

    record: Record | None
    stored: Stored | None = None


def read(backend: Backend) -> FoundRecord:
    """Read the record. One that is corrupt or in cold storage counts as that of an unknown holder."""
    try:
        if (stored := backend.read(KEY)) is None:
            return FoundRecord(None)
        body = decode_record(_LABEL, stored.data, backend.path(KEY))
    except Corrupt, ColdObject:
        return FoundRecord(Record())

    # A later release may add fields.
    known = {name: value for name, value in body.items() if name in Record._fields}
    return FoundRecord(Record(**known), stored)


def replace(backend: Backend, old: FoundRecord, record: Record) -> bool:
    """Replace what was read by `record`. Return False if another write is known to have interfered."""
    data = encode_record(_LABEL, record._asdict())
    try:
        if old.record is None:
            backend.create(KEY, data)
        elif old.stored is None:
            backend.write(KEY, data)
        else:
            backend.replace(KEY, data, old.stored)
    except FileExistsError, ConcurrentWriter:
        return False
    except Corrupt:
        if read(backend).record in (old.record, Record()):
            raise
        return False  # Another instance has written before the backend read the record back.
    return True


class Inquiry(NamedTuple):
    """How far `inquire` has got.

    Attributes:
        holder: The answer of a living holder.
        question: The record as the last step has left it.
        silent_s: For how long the question has been there.
    """

    is_over: bool = False
    holder: Record | None = None
    question: Record | None = None
    silent_s: float = 0.0
    total_s: float = 0.0


def inquire(backend: Backend, inquiry: Inquiry) -> Inquiry:
    """Take one step to find out whether the holder lives. This asks as a start does, but takes nothing.

    Begin with `Inquiry()`, and repeat the call every ASKING_POLL_S until the result `is_over`. Raises
    Unavailable if the record keeps changing without an answer.
    """
    reading = read(backend)
    found, question = reading.record, inquiry.question
    if found is None or found.is_closed:
        return Inquiry(is_over=True)
    if question is not None and found.run == question.run and found.answers > question.answers:
        return Inquiry(is_over=True, holder=found)

    total_s = inquiry.total_s + ASKING_POLL_S
    if found == question:
        silent_s = inquiry.silent_s + ASKING_POLL_S
        return inquiry._replace(is_over=silent_s >= SILENCE_S, silent_s=silent_s, total_s=total_s)
    if total_s > _INQUIRY_S_MAX:
        raise Unavailable(f"{backend.path(KEY)} keeps changing without an answer", remedy="try again")

    # An unreadable record needs no question, because a living holder repairs it.
    if found.is_asked or reading.stored is None:
        return Inquiry(question=found, total_s=total_s)
    question = found._replace(is_asked=True, is_inquiry=True)
    replace(backend, reading, question)  # If another write interferes, the next step asks again.
    return Inquiry(question=question, total_s=total_s)


def find_holder(backend: Backend) -> Record | None:
    """Return the answer of a living holder, or None. Asking a dead one takes SILENCE_S."""
    inquiry = Inquiry()
    while not (inquiry := inquire(backend, inquiry)).is_over:
        sleep(ASKING_POLL_S)
    return inquiry.holder
