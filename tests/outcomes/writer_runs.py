"""Runs a real `WriterGuard` in virtual time, for the table in writers.py.

The directory and the repository are those of a store that has run once and closed. The node is a stand-in,
and the other instance is a script that edits the writer record. Only public methods of `WriterGuard` are
called.
"""

import asyncio
import contextlib
import itertools
import math
from dataclasses import replace
from functools import cache
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

from neumann.backup.data_directory.adopt import read_identity
from neumann.backup.files import writer_record
from neumann.backup.files.writer_record import SILENCE_S, Record
from neumann.embedded.options import NODE_ID, config_of
from neumann.env.place import Place
from neumann.errors import NeumannError
from neumann.format.names import Paths
from neumann.format.status import Problem
from neumann.node.lifecycle import holder_note
from neumann.node.lifecycle.admission import GLANCE_S, outlast
from neumann.node.protection.one_writer import WriterGuard
from neumann.node.protection.writer_decision import POLL_S
from tests.campaigns.instances.bucket import DATA_DIR
from tests.embedded.simulated_app import SimulatedApp
from tests.outcomes.harness import refusal
from tests.sim.interfaces import SimClock, SimIoThread
from tests.sim.loop import SimLoop
from tests.support.memory_backend import MemoryBackend, Storage

STARTS = ("with-the-record", "in-an-outage", "promptly-in-an-outage")
OTHERS = ("has-closed", "inquires", "asks-once", "keeps-asking", "has-died", "runs", "is-of-another-cluster")
REPOSITORIES = ("works", "denies-writes", "fails-briefly", "fails-for-good", "hangs", "vanishes")
NODES = ("freezes-briefly", "freezes-long", "finds-a-later-rival", "gains-a-member", "changes-protect")

# The times derive from the code's constants, so that each scene stays on its side of the limit that it tests.
CHANGE_S = POLL_S + 1
"""When the repository begins to misbehave. The instance has read the record once by then."""
OUTAGE_S = 3 * POLL_S
FREEZES_S = {"freezes-briefly": SILENCE_S - 2 * POLL_S, "freezes-long": SILENCE_S + POLL_S}
"""The silence begins at the last read, up to POLL_S before a freeze. Only the long one exceeds SILENCE_S."""
WAIT_S = 1.5 * SILENCE_S
"""The `wait_s` of a start, which is enough to prove a holder dead."""
CLOSE_S = math.ceil(WAIT_S / 2)
DEATH_S = WAIT_S + SILENCE_S / 2
"""When a holder that erases questions dies. The proof of that ends after the start's last deadline."""
_RUN_S = math.ceil(POLL_S + OUTAGE_S + SILENCE_S)
"""For how long an instance is asked: until it has proved a holder dead after an outage."""
_PLACE = Place("host", "own lock")


class Run(NamedTuple):
    """What a running instance has answered in each second, and what it has left."""

    refusals: list[str]
    row_caches: list[str]
    uploads: list[str]
    has_note: bool
    at_close: str


@cache
def _closed_store() -> SimulatedApp:
    with SimLoop() as loop:
        app = SimulatedApp(loop)
        loop.run(app.run("row"))
    return app


class _Machine:
    """Implements `Files` with a copy of the closed store."""

    def __init__(self, loop: SimLoop, app: SimulatedApp) -> None:
        self._bucket = app.bucket
        self.loop = loop
        self._is_hanging = False
        self.clock = SimClock(loop)
        self.disk = app.machine.disk.fork()
        self.link = Storage(dict(app.bucket.objects))
        self.config = config_of(DATA_DIR, NODE_ID, {"protect": app.bucket.location})
        self._others_backend = MemoryBackend(app.bucket.location, Storage(self.link.objects))
        self._random = Random(0)

    def file_env(self):
        return self._bucket.file_env(self.disk, self.clock, self.link, self._random)

    def place(self, data_dir):
        return _PLACE

    def io_thread(self, name):
        return _Thread(self.loop, lambda: self._is_hanging and name != "holder")

    def disturb(self, how: str) -> None:
        """Let the repository behave as a value of REPOSITORIES says."""
        self.link.denied = {"put"} if how == "denies-writes" else set()
        self.link.is_down = how.startswith("fails")
        self.link.is_mounted = how != "vanishes"
        self._is_hanging = how == "hangs"
        if how == "fails-briefly":
            self.loop.call_later(OUTAGE_S, self.disturb, "works")

    @property
    def record(self) -> Record:
        return writer_record.read(self._others_backend).record

    @record.setter
    def record(self, record: Record) -> None:
        writer_record.replace(self._others_backend, writer_record.read(self._others_backend), record)

    async def play_other(self, role: str) -> None:
        """Act as another instance, whose link to the repository works."""
        if role in ("inquires", "asks-once", "keeps-asking"):
            self.record = self.record._replace(is_asked=True, is_inquiry=role == "inquires")
        elif role != "has-closed":
            number = self.record.number + 1
            if role == "is-of-another-cluster":  # Nothing shows that the repository is this directory's.
                self.link.objects.clear()
            self.record = Record(number, "other", "other host", DATA_DIR, "other lock")
        if role in ("has-closed", "inquires", "asks-once", "has-died"):
            return

        for second in itertools.count(1):
            await asyncio.sleep(1)
            found = self.record
            if role == "keeps-asking":
                self.record = found._replace(is_asked=True)
            elif role == "closes-later" and second >= CLOSE_S:
                self.record = found._replace(is_closed=True, is_asked=False)
                return
            elif role == "erases-and-dies" and second >= DEATH_S:
                return
            elif found.run == "other" and found.is_asked:
                answers = found.answers if role.startswith("erases") else found.answers + 1
                self.record = found._replace(is_asked=False, answers=answers)

    def has_note(self) -> bool:
        location = self.config.backup.protect
        return holder_note.is_recent(self.file_env(), DATA_DIR, location, _PLACE.lock, SILENCE_S)


class _Thread:
    """An I/O thread whose work takes a millisecond, or never ends while `is_hanging()`."""

    run = SimIoThread.run

    def __init__(self, loop, is_hanging) -> None:
        self._loop = loop
        self._is_hanging = is_hanging

    def submit(self, work, done) -> None:
        def finish() -> None:
            try:
                result = work()
            except Exception as error:
                done(None, error)
            else:
                done(result, None)

        if not self._is_hanging():
            self._loop.call_later(0.001, finish)

    def close(self) -> None:
        pass


def _node_on(machine: _Machine, writer: WriterGuard) -> SimpleNamespace:
    """Return what a `WriterGuard` uses of a running node without other members."""

    async def until(condition, timeout_s) -> None:
        assert condition()

    def update_page() -> None:
        replica.may_cache = writer.refusal() is None

    replica = SimpleNamespace(
        identity=read_identity(machine.disk, Paths(DATA_DIR)),
        raft=SimpleNamespace(memberships=SimpleNamespace(others=())),
        archiving=SimpleNamespace(archiver=SimpleNamespace(has_history=True)),
        update_page=update_page,
    )
    host = SimpleNamespace(
        on_disk=SimpleNamespace(has_member_state=True),
        waiters=SimpleNamespace(until=until),
        protector=SimpleNamespace(successor=lambda: None),
    )
    return SimpleNamespace(config=machine.config, replica=replica, host=host)


def serve(start: str, other: str, repository: str, node: str) -> Run:
    """Start an instance, and ask it each second whether it may serve and upload."""
    app = _closed_store()
    with SimLoop() as loop:
        return loop.run(_serve(_Machine(loop, app), start, other, repository, node))


async def _serve(machine: _Machine, start: str, other: str, repository: str, event: str) -> Run:
    loop = machine.loop
    process = loop.process("instance")
    writer = WriterGuard(machine, machine.config)
    node = _node_on(machine, writer)
    await process.call(_start(machine, writer, start))
    process.run(writer.attach, node)

    loop.create_task(machine.play_other(other))
    loop.call_later(CHANGE_S, machine.disturb, repository)
    if event in FREEZES_S:
        stall_s = POLL_S + 0.25  # The instance has just read the record.
        loop.call_later(stall_s, process.stall)
        loop.call_later(stall_s + FREEZES_S[event], process.resume)
    elif event == "finds-a-later-rival":
        node.host.protector.successor = lambda: Problem("timeline", "a rival", "")
    elif event == "gains-a-member":
        node.replica.raft.memberships.others = ("n2",)
    elif event == "changes-protect":
        writer.backends.mount(MemoryBackend("s3://memory/new"))
        node.config = replace(node.config, backup=replace(node.config.backup, protect="s3://memory/new"))

    # The samples lie between the instance's own steps.
    refusals, row_caches, uploads = [], [], []
    await asyncio.sleep(0.75)
    for _ in range(_RUN_S):
        error = writer.refusal()
        refusals.append("serves" if error is None else refusal(error))
        row_caches.append("on" if node.replica.may_cache else "off")
        uploads.append(_upload(writer) if repository in ("works", "denies-writes") else "")
        await asyncio.sleep(1)

    has_note = machine.has_note()
    await process.call(writer.close())
    record = machine.record
    left = [
        "its record" if record.lock == _PLACE.lock else "another record",
        "closed" if record.is_closed else "open",
        "with its timeline" if record.timeline == str(node.replica.identity.timeline) else "",
        "and the note" if machine.has_note() else "",
    ]
    return Run(refusals, row_caches, uploads, has_note, " ".join(filter(None, left)))


async def _start(machine: _Machine, writer: WriterGuard, start: str) -> None:
    """Take the steps of `Admission` for a directory that is kept."""
    if start == "promptly-in-an-outage":
        env, location = machine.file_env(), machine.config.backup.protect
        holder_note.renew(env, DATA_DIR, location, _PLACE.lock, is_first=True)
        machine.record = Record(machine.record.number + 1, "last run", _PLACE.host, DATA_DIR, _PLACE.lock)

    machine.link.is_down = start != "with-the-record"
    await writer.resume()
    assert await writer.begin_wait(WAIT_S, is_kept=True)
    with contextlib.suppress(NeumannError):
        if await writer.glance(GLANCE_S):
            await writer.wait_for_turn()
    machine.loop.call_later(1, machine.disturb, "works")


def _upload(writer: WriterGuard) -> str:
    try:
        writer.check_upload()
    except NeumannError as error:
        return refusal(error)
    return "uploads"


def wait(repository: str, other: str, directory: str, start: str) -> str:
    """Return how and when the wait of a start ends. The repository changes after CHANGE_S."""

    async def main() -> str:
        machine = _Machine(loop, app)
        writer = WriterGuard(machine, machine.config)
        loop.create_task(machine.play_other(other))
        await asyncio.sleep(0.25)

        began_s = loop.time()
        loop.call_later(CHANGE_S, machine.disturb, repository)
        try:
            assert await writer.begin_wait(WAIT_S, is_kept=directory == "kept")
            if start == "waits" or await writer.glance(GLANCE_S):
                await outlast(machine.clock, WAIT_S, lambda _: writer.wait_for_turn())
            outcome = "holds" if writer.is_holder else "has no record"
        except NeumannError as error:
            outcome = refusal(error)
        return f"{outcome} after {loop.time() - began_s:.0f}s"

    app = _closed_store()
    with SimLoop() as loop:
        return loop.run(main(), 20 * SILENCE_S)
