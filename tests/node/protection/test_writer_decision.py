"""The rules of the writer record as tables, and how the record is stored."""

import pytest

from neumann.backends.router import Backends
from neumann.backup.files import writer_record
from neumann.backup.files.record_format import encode_record
from neumann.backup.files.writer_record import KEY, SILENCE_S, Record
from neumann.env.disk import RealDisk
from neumann.errors import Unavailable
from neumann.node.protection.writer_decision import POLL_S, InstanceState, Step, decide, parting_record
from tests.support.memory_backend import MemoryBackend

OWN = Record(run="own", lock="here", origin="first")
HELD = OWN._replace(number=5)
OTHER = Record(number=4, run="other", lock="there", origin="first")
ASKED = OTHER._replace(is_asked=True)
ANSWERED = OTHER._replace(answers=1)
CLOSED = OTHER._replace(is_closed=True)
CRASHED_HERE = OTHER._replace(lock="here")
SUCCESSOR = Record(number=6, run="successor", lock="elsewhere")
UNREADABLE = Record()
SILENT_STEPS = round(SILENCE_S / writer_record.ASKING_POLL_S)

NEWCOMER = InstanceState(OWN)
WAITING = InstanceState(OWN, question=ASKED, silent_s=SILENCE_S - 1)
HOLDER = InstanceState(HELD)
REPLACED = InstanceState(HELD, winner=SUCCESSOR)
REPAIR = Step(HOLDER, HELD._replace(answers=1))

# The state, the record that is found, the seconds since the last read, and the step.
STEPS = {
    "a missing record is created": (NEWCOMER, None, 0, Step(NEWCOMER, OWN._replace(number=1, origin="own"))),
    "a closed record is taken": (NEWCOMER, CLOSED, 0, Step(InstanceState(OWN, previous=CLOSED), HELD)),
    "so is this directory's": (
        NEWCOMER,
        CRASHED_HERE,
        0,
        Step(InstanceState(OWN, previous=CRASHED_HERE), HELD),
    ),
    "any other holder is asked": (NEWCOMER, OTHER, 0, Step(InstanceState(OWN, question=ASKED), ASKED)),
    "an old question does not shorten the wait": (
        NEWCOMER,
        ASKED,
        60,
        Step(InstanceState(OWN, question=ASKED)),
    ),
    "an unreadable record may have a holder": (
        NEWCOMER,
        UNREADABLE,
        0,
        Step(InstanceState(OWN, question=Record(is_asked=True)), Record(is_asked=True)),
    ),
    "silence adds up": (WAITING, ASKED, 0.5, Step(WAITING._replace(silent_s=SILENCE_S - 0.5))),
    "a read that hangs adds little": (
        InstanceState(OWN, question=ASKED),
        ASKED,
        60,
        Step(InstanceState(OWN, question=ASKED, silent_s=POLL_S)),
    ),
    "a silent holder is replaced": (
        WAITING,
        ASKED,
        1,
        Step(WAITING._replace(silent_s=SILENCE_S, previous=ASKED), HELD),
    ),
    "a lost question is asked again": (WAITING, OTHER, 1, Step(InstanceState(OWN, question=ASKED), ASKED)),
    "an answer wins": (WAITING, ANSWERED, 1, Step(InstanceState(OWN, winner=ANSWERED))),
    "a faster newcomer wins": (WAITING, SUCCESSOR, 1, Step(InstanceState(OWN, winner=SUCCESSOR))),
    "a close ends the wait": (WAITING, CLOSED, 0, Step(InstanceState(OWN, previous=CLOSED), HELD)),
    "a write counts although its reply was lost": (WAITING, HELD, 0, Step(HOLDER)),
    "an idle holder writes nothing": (HOLDER, HELD, 60, Step(HOLDER)),
    "the holder answers": (HOLDER, HELD._replace(is_asked=True), 0, REPAIR),
    "it repairs a lost record": (HOLDER, None, 0, REPAIR),
    "it repairs an unreadable record": (HOLDER, UNREADABLE, 0, REPAIR),
    "it undoes a late write of its predecessor": (HOLDER, ANSWERED, 0, REPAIR),
    "a higher number replaces it": (HOLDER, SUCCESSOR, 0, Step(REPLACED)),
    "so does the last of two simultaneous writes": (
        HOLDER,
        OTHER._replace(number=5),
        0,
        Step(InstanceState(HELD, winner=OTHER._replace(number=5))),
    ),
    "the successor's close revives nobody": (REPLACED, SUCCESSOR._replace(is_closed=True), 0, Step(REPLACED)),
    "nor does a late write of its own": (REPLACED, HELD._replace(answers=1), 0, Step(REPLACED)),
    "a returned record does": (
        REPLACED,
        HELD._replace(number=7),
        0,
        Step(InstanceState(HELD._replace(number=7))),
    ),
}


@pytest.mark.parametrize(("state", "found", "elapsed_s", "step"), STEPS.values(), ids=STEPS)
def test_the_step_after_a_read(state, found, elapsed_s, step):
    assert decide(state, found, elapsed_s) == step


@pytest.mark.parametrize(
    ("previous", "found", "has_run", "written"),
    [
        pytest.param(ASKED, HELD, True, HELD._replace(is_closed=True), id="a run closes the record"),
        pytest.param(ASKED, HELD, False, OTHER._replace(number=6), id="a failed start returns it"),
        pytest.param(None, HELD, False, HELD._replace(is_closed=True), id="a failed first start closes it"),
        pytest.param(ASKED, SUCCESSOR, True, None, id="a successor keeps it"),
        pytest.param(ASKED, None, True, None, id="an empty mount point stays empty"),
    ],
)
def test_what_an_instance_writes_at_its_end(previous, found, has_run, written):
    assert parting_record(InstanceState(HELD, previous=previous), found, has_run=has_run) == written


@pytest.mark.parametrize(
    ("found", "change", "holder", "steps"),
    [
        pytest.param(None, None, None, 1, id="a cluster has no record"),
        pytest.param(CLOSED, None, None, 1, id="a closed store is not asked"),
        pytest.param(OTHER, ANSWERED, ANSWERED, 3, id="the holder answers"),
        pytest.param(ASKED, ANSWERED, ANSWERED, 3, id="it answers a start"),
        pytest.param(OTHER, CLOSED, None, 3, id="it closes"),
        pytest.param(OTHER, None, None, 1 + SILENT_STEPS, id="it is dead"),
        pytest.param(OTHER, SUCCESSOR, None, 3 + SILENT_STEPS, id="a new holder gets the whole time"),
    ],
)
def test_an_inquiry_ends_with_an_answer_or_silence(found, change, holder, steps):
    backend = MemoryBackend()
    if found is not None:
        writer_record.replace(backend, writer_record.read(backend), found)

    inquiry, taken = writer_record.Inquiry(), 0
    while not inquiry.is_over:
        inquiry, taken = writer_record.inquire(backend, inquiry), taken + 1
        if taken == 2 and change is not None:
            writer_record.replace(backend, writer_record.read(backend), change)

    assert (inquiry.holder, taken) == (holder, steps)


def test_an_inquiry_whose_question_never_arrives_is_not_taken_for_silence(monkeypatch):
    backend = MemoryBackend()
    writer_record.replace(backend, writer_record.read(backend), OTHER)
    monkeypatch.setattr(writer_record, "replace", lambda backend, old, record: False)

    def inquire_to_the_end():
        inquiry = writer_record.Inquiry()
        while not inquiry.is_over:
            inquiry = writer_record.inquire(backend, inquiry)

    with pytest.raises(Unavailable):
        inquire_to_the_end()


def test_unknown_fields_are_ignored_and_a_corrupt_record_is_replaced(tmp_path):
    backend = Backends(RealDisk()).backend(str(tmp_path))

    backend.write(KEY, encode_record("writer", {**HELD._asdict(), "later": 1}))
    assert writer_record.read(backend).record == HELD

    backend.write(KEY, b"corrupt")
    reading = writer_record.read(backend)
    assert reading.record == UNREADABLE
    assert writer_record.replace(backend, reading, OTHER)
    assert writer_record.read(backend).record == OTHER
