"""The table of starts. Each case runs the real `Admission` and `WriterGuard` in virtual time.

start_scenes.py builds the directories and the repositories.
"""

import asyncio
from dataclasses import replace
from functools import partial
from random import Random

from neumann.backup.directory_verdict import COPY
from neumann.backup.files import writer_record
from neumann.config import Config
from neumann.env.files import write_durable
from neumann.env.place import Place
from neumann.errors import NeumannError
from neumann.node.discovery.decision import Action, decide
from neumann.node.discovery.local_disk import look
from neumann.node.lifecycle import holder_note, protection_note, seen_rivals
from neumann.node.lifecycle.admission import Admission
from neumann.node.lifecycle.restoring import check_repository
from neumann.node.protection.one_writer import WriterGuard
from neumann.node.protection.writer_decision import POLL_S
from tests.campaigns.instances.blocking import PausingThread, pause
from tests.campaigns.instances.bucket import DATA_DIR, Bucket
from tests.outcomes import start_scenes
from tests.outcomes.harness import Case, Question, refusal
from tests.outcomes.start_scenes import CONFIG, PATHS, Scene
from tests.sim.machine import Machine
from tests.support.memory_backend import MemoryBackend, Storage

WAIT_S = 2 * POLL_S
"""The `wait_s` of each start. The scripted holder has answered twice by then, or has closed."""

LEGEND = f"""\
What does a start do with this directory? The facts are:

directory
    empty          It has no state.
    idle           It has run with `protect`, and never held a row.
    closed         It has rows, and was closed.
    unsent, torn   It has rows, and was killed. Its last write is not uploaded, or is only half in its log.
    idle-aside, closed-aside
                   That state was moved to aside/, and nothing has replaced it.
    restored       An operator has restored `latest` into it. It has not run since.
    rolled-back    The same, with an earlier target.
    reader         It has restored `latest`, took no write, and was closed.
    reader-unsent  That reader has run again, and has a write that is not uploaded.
    successor      It has restored `latest`, took a write, and was closed.
repository, since the directory has last used it
    same           Nothing has happened.
    continued      It has further writes on the same timeline, from a copy or a later state of the directory.
    reader, killed-reader, successor, rollback
                   Another machine has restored `latest`, or an earlier target, and has run.
    retired, successor-retired
                   After a successor, an operator has retired the earlier timeline, or the successor's.
    successor-lost The successor's log is gone, but not its records.
    successor-expired
                   After a successor, the log of the earlier timeline has expired.
    continued-successor, continued-successor-lost, continued-successor-expired
                   It was continued first, and the successor has restored that later state.
    conflict       It was continued, and has a successor too.
    reader-retired The directory of the first timeline has returned, and has retired the reader.
    own-retired    An operator has retired the directory's timeline, although it has no rival.
    own-retired-parent-continued
                   After that, the directory of the first timeline has returned, and has taken a write.
    new, missing   It was just created, or is not there.
    foreign        Another cluster has used it.
    own-claim, foreign-claim
                   The directory's cluster, or another one, has claimed it, and uploaded nothing.
settings
    none           There is no `protect`.
    restore        `open` with `restore_if_missing`.
    protect        `open` or a server with `protect` alone.
    server-restore A server with `restore_if_missing`.
    member         `open` with `restore_if_missing` and peers.
    restart        `open` with `restore_if_missing`, whose node process restarts after a crash.
notes
    lost           The notes that the directory has run with `protect`, and of its last upload, are gone.
    saw-rival, saw-copy, corrupt-rivals
                   raft/rivals names the timeline of the repository's last run, or a copy, or is corrupt.
    just-held      The directory has held the writer record within the last seconds.
access, to the repository
    brief-outage   Requests fail at once, for under a second.
    outage         They fail at once, for good.
    silence        They hang.
    denied, read-only
                   All of them are denied, or the writes and deletions.
holder, of the writer record, on another machine
    dead           It does not answer.
    stays, closes  It answers, and then keeps the store, or closes it.
    writes         It answers, uploads a write, and closes.
    denies         It answers, and then the newcomer's access is denied.

An outcome says whether `on_in_use` is called, how long the start waits with `wait_s={WAIT_S:g}`, and how it
ends. "node:" is what the node does with a directory that is still empty.
A directory that is kept in a conflict serves only until its node finds a later timeline.
"""

_USUAL = {"repository": "same", "notes": "usual", "access": "works", "holder": "none"}


class Start:
    """One start on a simulated machine. It implements the `Files` of start_threads.py."""

    def __init__(self, case: Case, machine: Machine, bucket: Bucket) -> None:
        self._case = case
        self._machine = machine
        self._bucket = bucket
        self._process = machine.power_on()
        self._link = Storage(bucket.objects)
        self._random = Random("start")
        self._config = _config_for(case["settings"])
        self._has_reported = False

    def file_env(self):
        return self._bucket.file_env(self._machine.disk, self._machine.clock, self._link, self._random)

    def io_thread(self, name):
        return PausingThread(self._process)

    def place(self, data_dir):
        return Place(self._machine.name, self._machine.name)

    async def outcome(self) -> str:
        self._write_notes()
        self._limit_access()
        self._process.spawn(self._hold_record())
        await asyncio.sleep(0)

        loop = asyncio.get_running_loop()
        began_s = loop.time()
        end = await self._process.call(self._admit())
        waited_s = int(loop.time() - began_s)

        steps = ["on_in_use" if self._has_reported else "", f"waits {waited_s} s" if waited_s else "", end]
        return ", ".join(filter(None, steps))

    def _write_notes(self) -> None:
        disk = self._machine.disk
        match self._case["notes"]:
            case "lost":
                for path in protection_note.find(disk, DATA_DIR):
                    disk.unlink(path)
            case "saw-rival":
                seen_rivals.record(disk, PATHS, [_repository_of(self._case).timeline])
            case "saw-copy":
                seen_rivals.record(disk, PATHS, [COPY])
            case "corrupt-rivals":
                write_durable(disk, PATHS.rivals, b"corrupt")
            case "just-held":
                location, lock = self._bucket.location, self.place(DATA_DIR).lock
                holder_note.renew(self.file_env(), DATA_DIR, location, lock, is_first=True)

    def _limit_access(self) -> None:
        link, access = self._link, self._case["access"]
        link.is_down = access in ("brief-outage", "outage", "silence")
        match access:
            case "brief-outage":
                asyncio.get_running_loop().call_later(0.9, setattr, link, "is_down", False)
            case "silence":
                link.on_request = lambda operation, key: pause(1000)
            case "denied":
                link.denied = {"list", "get", "put", "delete"}
            case "read-only":
                link.denied = {"put", "delete"}

    async def _hold_record(self) -> None:
        """Play the other instance. Without one, the last holder has closed the record."""
        holder, objects = self._case["holder"], self._bucket.objects
        backend = MemoryBackend(self._bucket.location, Storage(objects))

        def write(**fields):
            if (reading := writer_record.read(backend)).record is not None:
                writer_record.replace(backend, reading, reading.record._replace(is_asked=False, **fields))

        if holder == "none":
            write(is_closed=True)
            return
        write(is_closed=False, host="elsewhere", lock="elsewhere")
        if holder == "dead":
            return

        await asyncio.sleep(POLL_S / 2)
        write(answers=100)
        await asyncio.sleep(POLL_S / 2)
        if holder == "stays":
            write(answers=101)
            await asyncio.sleep(POLL_S)
            write(answers=102)
        elif holder == "denies":
            self._link.denied = {"list", "get", "put", "delete"}
        else:
            if holder == "writes":
                objects.clear()
                objects.update(start_scenes.repository(self._case["directory"], "continued").objects)
            write(is_closed=True, host="elsewhere", lock="elsewhere")

    async def _admit(self) -> str:
        settings = self._case["settings"]
        may_replace = settings in ("restore", "member", "restart")
        admission = Admission(self, self._config, wait_s=WAIT_S, may_replace=may_replace)
        writer = WriterGuard(self, self._config, on_answer=partial(setattr, self, "_has_reported", True))
        history_before, retired_before = self._on_disk().history, self._retired()

        try:
            await admission.admit(writer, may_compare=settings != "restart")
        except NeumannError as error:
            end = refusal(error)
        else:
            history = self._on_disk().history
            if history is None:
                end = ("takes the record, " if writer.is_holder else "") + self._what_the_node_does()
            else:
                end = "keeps" if history == history_before else "restores"
                end += "" if writer.is_holder else " without the record"

        if self._machine.disk.exists(PATHS.aside):
            end += ", old state in aside/"
        if self._retired() != retired_before:
            end += ", retires the reader"
        if self._case["notes"] == "just-held" and not await writer.resume():
            end += ", drops the note"
        return end

    def _on_disk(self):
        return look(self._machine.disk, PATHS, CONFIG.node.id)

    def _retired(self) -> set[str]:
        return {key for key in self._bucket.objects if key.endswith(".retired")}

    def _what_the_node_does(self) -> str:
        config = self._config
        restores = config.backup.restore_if_missing
        planned = decide(self._on_disk(), config.node.id, {}, {}, bootstrap=True, restores=restores)

        try:
            decision = check_repository(self.file_env(), config, planned, bootstrap=True)
        except NeumannError as error:
            return f"node: {refusal(error)}"
        verbs = {Action.FORM: "starts empty", Action.RESTORE: "restores", Action.WAIT: "does not serve"}
        return f"node: {verbs[decision.action]}"


def _config_for(settings: str) -> Config:
    if settings == "none":
        return replace(CONFIG, backup=replace(CONFIG.backup, protect=""))
    if settings == "server-restore":
        return replace(CONFIG, backup=replace(CONFIG.backup, restore_if_missing=True))
    if settings == "member":
        peers = {CONFIG.node.id: "127.0.0.1:1", "other": "127.0.0.1:2"}
        return replace(CONFIG, node=replace(CONFIG.node, peers=peers))
    return CONFIG


def _repository_of(case: Case) -> Scene:
    return start_scenes.repository(case["directory"], case["repository"])


def _can_exist(case: Case) -> bool:
    directory, repository = case["directory"], case["repository"]
    if directory == "empty" and case["notes"] != "usual":  # It has no files.
        return False
    if case["notes"] == "saw-rival":  # A rival is another timeline of the same cluster.
        return repository in ("reader", "successor", "rollback", "successor-retired")
    if case["holder"] == "writes":  # The scenes have that write only after the directory's own last run.
        return repository == "same"
    return True


def outcome_of(facts: Case) -> str | None:
    """Start a directory. Facts that are not given have their usual values."""
    case = {**_USUAL, **facts}
    if not _can_exist(case):
        return None

    directory, repository = start_scenes.directory(case["directory"]), _repository_of(case)
    scene = Scene(directory.disk, repository.objects, max(directory.minute, repository.minute))
    return start_scenes.play(scene, "a", lambda machine, bucket: Start(case, machine, bucket).outcome())


def _question(title: str, **facts: str) -> Question:
    return Question(title, {fact: values.split() for fact, values in facts.items()}, outcome_of)


QUESTIONS = (
    _question(
        "The repository is of the directory's cluster",
        directory="empty closed unsent torn restored rolled-back",
        settings="restore protect",
        repository="same continued reader killed-reader successor rollback retired successor-retired "
        "successor-lost conflict",
    ),
    _question(
        "The repository is not of the directory's cluster",
        repository="new missing foreign foreign-claim",
        directory="empty idle closed successor",
        notes="usual lost",
        settings="restore protect",
    ),
    _question(
        "The archive cannot show that a successor has the directory's writes",
        repository="continued-successor continued-successor-lost continued-successor-expired "
        "successor-expired",
        directory="closed unsent",
        settings="restore",
    ),
    _question(
        "An earlier start was interrupted",
        directory="idle idle-aside closed-aside",
        repository="own-claim foreign",
        settings="restore protect",
    ),
    _question(
        "A store without rows cannot reach its repository",
        directory="idle",
        notes="usual lost",
        settings="none protect",
        access="outage",
    ),
    _question(
        "The directory is on a later timeline",
        directory="reader reader-unsent",
        repository="same reader-retired",
        settings="restore protect",
    ),
    _question(
        "An operator has retired the directory's timeline, perhaps by mistake",
        directory="successor reader",
        repository="own-retired own-retired-parent-continued",
        settings="restore protect",
    ),
    _question(
        "The directory has seen other instances",
        notes="saw-rival saw-copy corrupt-rivals",
        directory="idle closed",
        repository="same continued successor successor-retired",
        settings="restore protect",
    ),
    _question(
        "The directory is outdated, and the repository fails",
        directory="empty closed",
        notes="usual just-held",
        settings="restore server-restore protect",
        access="brief-outage outage silence denied read-only",
        repository="successor",
    ),
    _question(
        "Another instance holds the store",
        directory="empty closed",
        settings="restore protect",
        repository="same conflict",
        holder="dead stays closes writes denies",
    ),
    _question(
        "The directory is refused, and the store may run elsewhere",
        holder="dead stays",
        access="works read-only",
        repository="continued successor successor-lost foreign",
        directory="closed",
        settings="protect",
    ),
    _question(
        "The start is that of a member or of a restarted node process",
        settings="member restart",
        directory="idle closed",
        notes="usual lost",
        repository="new foreign",
    ),
)
