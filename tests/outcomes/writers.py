"""May this instance write? The rules of the writer record, as docs/internals/recovery.md explains them.

The first two questions ask the pure functions of writer_decision.py. The others run a real `WriterGuard` in
virtual time (writer_runs.py).
"""

import itertools
from functools import cache

from neumann.backup.files.writer_record import SILENCE_S, Record
from neumann.node.protection.writer_decision import InstanceState, decide, parting_record
from tests.outcomes import writer_runs
from tests.outcomes.harness import Case, Question
from tests.outcomes.writer_runs import CHANGE_S, CLOSE_S, DEATH_S, FREEZES_S, OUTAGE_S

LEGEND = f"""\
May this instance write? To take the record, it asks the holder, and waits {SILENCE_S:g}s for an answer.

The facts of one step, and of its end:

    instance     It `starts`, `has-asked` the holder, `holds` the record, or `has-lost` it to another.
    record       The record that it reads: `missing`, `unreadable`, its `own`, or `another's`.
    origin       Whether the `same` run has begun the numbering of both records, an `other`, or `none`.
    place        The other's directory: `elsewhere`, on a `clone` of this machine, or this one, `here`.
                 With `here-but-empty`, this directory has no state to keep.
    mark         A newcomer has `asked`, or a command that takes nothing has `inquired`. Or the holder has
                 `answered` once more, or has `closed`.
    number       The record's number, compared with the highest that the instance has seen.
    silence      With this read, its question is unanswered for `almost` long enough, or just long `enough`.
                 Or the first read after the question has `hung` for much longer.
    start        Whether its start has `succeeded` or `failed`.
    predecessor  Whether it has taken the record from another instance.

The facts of a run:

    repository   It `works`. Or after {CHANGE_S:g}s it `denies-writes`, `fails-briefly` for {OUTAGE_S:g}s,
                 `fails-for-good`, `hangs`, or `vanishes` with its mount.
    other        Another instance `has-closed` before this start. Or it only `inquires`, `asks-once`, or
                 `keeps-asking` each second. Or it has taken the record: it then `has-died`, `runs` and
                 answers, `closes-later` after {CLOSE_S:g}s, or `erases-questions` without an answer. With
                 `erases-and-dies`, it does that for {DEATH_S:g}s. If it `is-of-another-cluster`, it runs, and
                 the repository has nothing but its record.
    directory    Its state is `kept`, or it is `empty`.
    start        It `waits` for the record, or only `glances` at it, because it may start without it.
                 It has started `with-the-record`, `in-an-outage`, or `promptly-in-an-outage` after a run that
                 held the record. That outage ends a second after the start.
    node         It `freezes-briefly` for {FREEZES_S["freezes-briefly"]:g}s, or `freezes-long` for \
{FREEZES_S["freezes-long"]:g}s. Or it `finds-a-later-rival`
                 timeline, `gains-a-member`, or `changes-protect`.

In an outcome, `serves, 4s Unavailable` means that the answer changes in second 4.
"""

OWN = Record(run="own", host="host", directory="/data", lock="own lock")
OTHER = Record(
    number=5, run="other", host="other host", directory="/data", lock="other lock", answers=1, origin="first"
)
QUESTION = OTHER._replace(is_asked=True)
HELD = OWN._replace(number=5, answers=1, origin="first")

STATES = {
    "starts": InstanceState(OWN),
    "has-asked": InstanceState(OWN, question=QUESTION),
    "holds": InstanceState(HELD),
    "has-lost": InstanceState(HELD._replace(number=4), winner=OTHER),
}
"""In each state but the first, the highest number that the instance has seen is 5, with one answer."""
NUMBERS = {"lower": 4, "same": 5, "higher": 6}
MARKS = {
    "none": {},
    "asked": {"is_asked": True},
    "inquired": {"is_asked": True, "is_inquiry": True},
    "answered": {"answers": 2},
    "closed": {"is_closed": True},
}
PLACES = {
    "elsewhere": {},
    "clone": {"host": OWN.host},  # The directory after a reboot looks the same.
    "here-but-empty": {"host": OWN.host, "lock": OWN.lock},  # The directory has no state to keep.
    "here": {"host": OWN.host, "lock": OWN.lock},
}
ORIGINS = {"same": "first", "none": "", "other": "second"}
SILENCES_S = {"almost": (SILENCE_S - 1, 0.5), "enough": (SILENCE_S - 1, 1.0), "hung": (0.0, 6 * SILENCE_S)}
"""For how long a question has been unanswered, and the time since the last read."""


def step_after_a_read(case: Case) -> str | None:
    found = {"missing": None, "unreadable": Record(), "own": HELD, "another's": OTHER}[case["record"]]
    before = STATES[case["instance"]]

    # Only a readable record has a number and a mark, and only another run has another place or origin.
    if case["record"] == "another's":
        found = found._replace(origin=ORIGINS[case["origin"]], **PLACES[case["place"]])
    elif (case["place"], case["origin"]) != ("elsewhere", "same"):
        return None
    silent_s, elapsed_s = SILENCES_S[case["silence"]]
    if before.question is not None:
        asked = found if case["record"] == "another's" else OTHER
        before = before._replace(question=asked._replace(is_asked=True), silent_s=silent_s)
    if case["record"] in ("own", "another's"):
        found = found._replace(number=NUMBERS[case["number"]], **MARKS[case["mark"]])
    elif (case["number"], case["mark"]) != ("same", "none"):
        return None

    # An instance decides nothing after its close.
    if case["record"] == "own" and case["mark"] == "closed":
        return None

    state, write = decide(before, found, elapsed_s, is_kept=case["place"] != "here-but-empty")
    return f"{_role(state)}{_written(write, found, state)}"


def _role(state: InstanceState) -> str:
    if state.winner is not None:
        return "has lost"
    if state.is_holder:
        return "holds"
    if state.question is None:
        return "starts"
    return f"has waited {state.silent_s:g}s" if state.silent_s else "begins to wait"


def _written(write: Record | None, found: Record | None, state: InstanceState) -> str:
    if write is None:
        return ""
    if write.run != OWN.run:
        return ", asks" if write == found._replace(is_asked=True, is_inquiry=False) else f", writes {write}"
    if state.is_holder:
        is_answer = write == state.own._replace(answers=state.own.answers + 1, is_asked=False)
        is_ahead = found is None or found.run != OWN.run or write.answers > found.answers
        return ", answers" if is_answer and is_ahead else f", writes {write}"

    last = found or Record()
    is_next = (write.number, write.origin) == (last.number + 1, last.origin or OWN.run)
    return ", takes the record" if is_next and state.previous == found else f", writes {write}"


def record_at_the_end(case: Case) -> str:
    records = {
        "missing": None,
        "own": HELD,
        "own-and-asked": HELD._replace(**MARKS["inquired"]),
        "another's": OTHER,
    }
    previous = OTHER._replace(number=4, **MARKS["inquired"]) if case["predecessor"] == "yes" else None
    state = InstanceState(HELD, previous=previous)

    write = parting_record(state, records[case["record"]], has_run=case["start"] == "succeeded")
    if write is None:
        return "nothing"
    marks = [mark for mark in ("closed", "asked", "inquiry") if getattr(write, f"is_{mark}")]
    return ", ".join([f"the {write.run} record", f"number {write.number - HELD.number:+}", *marks])


def _timeline(answers: list[str]) -> str:
    """Describe one answer for each second by the first one and the changes."""
    changes = [next(run) for _, run in itertools.groupby(enumerate(answers), key=lambda pair: pair[1])]
    return ", ".join(f"{second}s {answer}" if second else answer for second, answer in changes)


@cache
def _run(start: str, other: str, repository: str, node: str = "runs") -> writer_runs.Run:
    return writer_runs.serve(start, other, repository, node)


def serving(case: Case) -> str:
    return _timeline(_run(**case).refusals)


def serving_after_an_event(case: Case) -> str:
    run = _run("with-the-record", **case)
    return f"{_timeline(run.refusals)}; row caches {_timeline(run.row_caches)}; {run.at_close}"


def uploading(case: Case) -> str | None:
    if case["repository"] not in ("works", "denies-writes"):  # The upload itself fails.
        return None
    return _timeline(_run(**case).uploads)


def prompt_restart(case: Case) -> str:
    return "needs no repository" if _run(**case).has_note else "is strict"


def waiting(case: Case) -> str | None:
    if case["directory"] == "empty" and case["start"] == "glances":  # It can't start without the record.
        return None
    if case["other"].startswith("erases") and case["repository"] != "works":  # Only a write can be erased.
        return None
    return writer_runs.wait(**case)


_SERVING = {"start": writer_runs.STARTS, "other": writer_runs.OTHERS, "repository": writer_runs.REPOSITORIES}

QUESTIONS = (
    Question(
        "What does an instance do after it has read the record?",
        {
            "instance": STATES,
            "record": ("missing", "unreadable", "own", "another's"),
            "origin": ORIGINS,
            "place": PLACES,
            "mark": MARKS,
            "number": NUMBERS,
            "silence": SILENCES_S,
        },
        step_after_a_read,
    ),
    Question(
        "What does it write when it ends?",
        {
            "record": ("missing", "another's", "own", "own-and-asked"),
            "start": ("succeeded", "failed"),
            "predecessor": ("yes", "no"),
        },
        record_at_the_end,
    ),
    Question(
        f"How does the wait of a start end, with wait_s={writer_runs.WAIT_S:g}?",
        {
            "repository": ("works", "denies-writes", "fails-for-good", "hangs", "vanishes"),
            "other": (
                "has-closed",
                "has-died",
                "runs",
                "closes-later",
                "erases-questions",
                "erases-and-dies",
                "is-of-another-cluster",
            ),
            "directory": ("kept", "empty"),
            "start": ("waits", "glances"),
        },
        waiting,
    ),
    Question(
        f"Does it serve? The other acts at once, and the repository changes after {CHANGE_S:g}s",
        _SERVING,
        serving,
    ),
    Question("May it upload its log?", _SERVING, uploading),
    Question("What is a prompt restart after that like?", _SERVING, prompt_restart),
    Question(
        "Does the holder serve after an event in its own node, and what does its close leave?",
        {
            "node": writer_runs.NODES,
            "other": ("has-closed", "asks-once", "runs"),
            "repository": ("works", "hangs"),
        },
        serving_after_an_event,
    ),
)
