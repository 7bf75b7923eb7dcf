"""`Host`: what happens in a data directory, from waiting for a cluster to running as a member.

`start` locks the directory and finishes an interrupted restore. If the node may run, it opens a replica.
Otherwise it waits, and probes the peers until it may run, form a cluster, adopt its data or join.
node/startup.py decides that. While a node waits, it serves nothing, and `decision` has the reason.

A replica is always opened from the disk. An install therefore closes it, puts the new state in place and
opens it again.
"""

from __future__ import annotations

import asyncio
import errno
import logging
from collections.abc import Callable
from dataclasses import astuple, replace
from functools import partial
from typing import Any

from neumann.archive.catalog import log_end
from neumann.config import Config
from neumann.env import Env
from neumann.env.files import is_full
from neumann.errors import (
    ConfigError,
    Corrupt,
    DiskFull,
    FormatTooNew,
    NeumannError,
    NotFound,
    OutcomeUnknown,
    RefusedByState,
    StorageFailed,
    Unavailable,
)
from neumann.format.change_page import ChangePage
from neumann.format.history import History
from neumann.format.limits import FENCING_LEVEL
from neumann.format.message import SnapshotOffer
from neumann.format.names import Paths
from neumann.format.status import Problem
from neumann.node import rejoin, restoring, status
from neumann.node.directory import DataDirectory
from neumann.node.formation import Formation
from neumann.node.split_brain import TimelineGuard
from neumann.node.startup import (
    Action,
    Decision,
    DiskState,
    PeerReport,
    decide,
    look,
    remedy_for_corruption,
    remedy_without_leader,
    was_removed,
    with_remedy,
)
from neumann.replica import opening, repair
from neumann.replica.archiving import Protector
from neumann.replica.metrics import Metrics, usage_of
from neumann.replica.replica import Replica
from neumann.replica.responses import End, end_all
from neumann.restore import swap
from neumann.restore.init_cluster import CHECK
from neumann.snapshot import install

log = logging.getLogger(__name__)

_PROBE_INTERVAL_S = 0.25
_REPOSITORY_RETRY_S = 5.0
_RESTORE_AGAIN_S = 20.0  # each attempt may download the whole backup
_OPEN_AGAIN_S = 1.5  # each attempt writes a new start number to the disk
_INSTALL_AGAIN_S = 1.0
_AUDIT_S = 60.0
_WATCH_S = 1.0
_POLL_S = 2.0
_DIRECTORY_S = 0.5
_DIRECTORY_OVERDUE_NS = 1_500_000_000
_UNLED_S = 2.0  # most elections are over by then
_CHECK_AGAIN_S = 60.0
_FREE_SPACE = "free disk space; the node resumes automatically"
_REJOIN_AGAIN = "free disk space; the node then joins as new, or runs as before: if it does, rejoin again"


class Host:
    """The owner of a data directory and of the replica in it. `failed` gets the error that ended the node."""

    def __init__(self, config: Config, env: Env, *, bootstrap: bool) -> None:
        self.config = config
        self.paths = Paths(config.node.data_dir)
        self.directory = DataDirectory(env.disk, self.paths)
        self.env = env = replace(env, disk=self.directory.disk)
        self.metrics = Metrics()
        self.replica: Replica | None = None
        self.protector: Protector | None = None
        self._page: ChangePage | None = None
        self.decision = Decision(Action.WAIT, "starting")
        self.on_disk = DiskState()
        self.was_in_service = False
        """It started as a member, or has been ready since (node/readiness.py)."""
        self.formation = Formation(env, config, self.paths, env.entropy.randrange(1 << 32))
        self.io_thread = env.io_thread("node")
        self.failed: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()
        self._bootstrap = bootstrap
        self._checked_ns = 0
        self._announced = ""
        self._tasks: set[asyncio.Task[Any]] = set()
        self._is_installing = False
        self.guard = TimelineGuard(self.formation)
        self._is_guarding = False
        self._is_asking = False
        self._was_full = False
        self._retry_s = _PROBE_INTERVAL_S
        self._acting = asyncio.Lock()
        self._is_stopped = False
        self._reports: dict[str, PeerReport] = {}
        self._is_led = True
        self._check_at_ns = 0

    # --- from the disk to a running replica -------------------------------------------------------

    async def start(self) -> None:
        """Lock the directory and begin. A NeumannError means that the node refused to start and changed
        nothing."""
        self.env.net.bind(self)
        try:
            await self.io_thread.run(self._lock_directory)
            self.was_in_service = self.on_disk.vote
            self.spawn(self._watch_directory())
            if not self.config.node.listen:
                self.refuse_member_of_cluster()
            await self._begin()
        except BaseException as error:
            await end_all(self.stop, failed=_failure_of(error))

    def refuse_member_of_cluster(self) -> None:
        """For an embedded node without peers, which would advise a new timeline while its cluster runs."""
        if others := self.on_disk.other_voters:
            raise ConfigError(
                f"{self.paths.root} belongs to a cluster with {', '.join(others)}",
                remedy="open it with its node_id, listen and peers, or use neumann.connect",
                detail={"key": "[node] peers"},
            )

    def _lock_directory(self) -> None:
        try:
            self.directory.lock()
            self.on_disk = self._finish_and_look()
        except PermissionError as error:
            raise RefusedByState(
                f"{self.paths.root} can't be written: {error}",
                remedy="chown -R it to the user that runs neumann",
            ) from error
        except (FileNotFoundError, NotADirectoryError) as error:
            if error.filename not in (self.paths.root, self.paths.lock):
                raise
            what = f"{self.paths.root} is not a directory: it is below a file, or is one, or links to nothing"
            raise RefusedByState(what, remedy="name a directory as data_dir") from error
        except OSError as error:
            if error.errno == errno.EROFS:
                raise RefusedByState(
                    f"{self.paths.root} is on a read-only file system",
                    remedy="mount it writable, or name another directory",
                ) from error
            if not is_full(error):
                raise
            raise DiskFull(
                f"{self.paths.root}: not enough disk space: {error}", remedy="free disk space"
            ) from error

    def _finish_and_look(self) -> DiskState:
        finished = swap.finish_or_undo(self.env.disk, self.paths.root)
        if finished:
            log.warning("%s", finished)
        return self._read_disk()

    def _read_disk(self) -> DiskState:
        return look(self.env.disk, self.paths, self.config.node.id, self.config.node.advertise)

    async def _look(self) -> DiskState:
        on_disk: DiskState = await self.io_thread.run(self._read_disk)
        return on_disk

    async def _begin(self) -> None:
        """Decide for the first time. Only if the node has to wait does it probe again, in the background."""
        peers = self.formation.peers
        reports = await self.formation.probe() if peers else {}
        try:
            again = await self._act(reports)
        except (Unavailable, OutcomeUnknown) as error:
            log.info("not a member yet: %s", error)
            again = True
        if again:
            self._start_probing()

    def _start_probing(self) -> None:
        if not self._is_asking:
            self._is_asking = True
            self.spawn(self._probe_until_running())

    async def _probe_until_running(self) -> None:
        """Probe the peers and act on their reports, until a replica runs or probing can't help."""
        again = True
        try:
            while again and not self._is_stopped:
                await asyncio.sleep(self._retry_s)
                try:
                    reports = await self.formation.probe()
                    async with self._acting:
                        again = self.replica is None and await self._act(reports)
                except (Unavailable, OutcomeUnknown) as error:
                    self.decision = self.decision._replace(reason=error.message, remedy=error.remedy)
                    log.debug("not a member yet: %s", error)
                    self.on_disk = await self._look()
                except NeumannError as error:
                    self.fail(error)
                    return
        finally:
            self._is_asking = False

    async def _act(self, reports: dict[str, PeerReport]) -> bool:
        """Decide and carry it out. True if the peers have to be probed again. A full disk makes the node
        wait."""
        self._retry_s = _PROBE_INTERVAL_S
        try:
            if self._was_full:
                self.on_disk = await self.io_thread.run(self._finish_and_look)
                self._was_full = False
            return await self._execute(reports)
        except (DiskFull, OSError) as error:
            if not is_full(error):
                raise
            self._wait_for_space(error)
            return True

    def _wait_for_space(self, error: Exception) -> None:
        """Wait, and remember that a step may be half done. It is finished or undone before the next
        decision."""
        self._was_full, self._retry_s = True, _OPEN_AGAIN_S
        decision = Decision(Action.WAIT, f"{self.paths.root}: not enough disk space: {error}", _FREE_SPACE)
        if decision != self.decision:
            log.error("%s; %s", decision.reason, decision.remedy)
        self.decision = decision

    async def _execute(self, reports: dict[str, PeerReport]) -> bool:
        on_disk, self._reports = self.on_disk, reports
        self._check_state(is_led=any(report.leader for report in reports.values()))
        planned = decision = self._decide(reports, on_disk)
        if planned.action in (Action.FORM, Action.RESTORE):
            decision = await self.io_thread.run(
                partial(restoring.check_repository, self.env, self.config, planned, bootstrap=self._bootstrap)
            )
            if decision.action is Action.WAIT:
                self._retry_s = _REPOSITORY_RETRY_S
        self._announce(decision)
        match decision.action:
            case Action.REFUSE:
                raise RefusedByState(decision.reason, remedy=decision.remedy)
            case Action.WAIT:
                return True
            case Action.RUN:
                return await self._open()
            case Action.RESTORE:
                # The start must not wait for a long restore, because the ports are not open yet. One that
                # replaces FORM has no data.
                if planned.action is Action.RESTORE and not self._is_asking:
                    return True
                await self._restore(planned)
            case Action.FORM:
                if await self._is_confirmed(planned):
                    await self.formation.form()
            case Action.ADOPT:
                if await self._is_confirmed(decision):
                    await self.formation.adopt()
            case Action.JOIN:
                assert decision.leader is not None
                await self.formation.join(on_disk, decision.leader)
            case Action.FINISH_RESTORE:
                raise AssertionError("finished when the directory was taken")
        self.on_disk = await self._look()
        return await self._open() if self.on_disk.vote else True

    async def _restore(self, planned: Decision) -> None:
        """Restore `latest`, unless a node has state or is silent by the time that the result is ready."""
        disk, config = self.env.disk, self.config
        try:
            staged, notes = await restoring.stage(self.env, config, self.paths)
        except NeumannError as error:
            reason = f"the restore from {config.backup.protect} has failed, and is retried"
            self._announce(restoring.failed(reason, error.message, error.remedy))
            self._retry_s = _REPOSITORY_RETRY_S if isinstance(error, Unavailable) else _RESTORE_AGAIN_S
        else:
            self.on_disk = await self._look()
            if await self._is_confirmed(planned):
                now_ns = self.env.clock.wall_ns()
                await self.io_thread.run(partial(restoring.swap_in, disk, self.paths, staged, now_ns))
                log.warning("%s: %s", config.backup.protect, "; ".join(notes))
            else:
                self._announce(
                    Decision(Action.WAIT, "the restore is discarded: a peer has state or is silent")
                )
        await self.io_thread.run(partial(swap.finish_or_undo, disk, self.paths.root))

    def _announce(self, decision: Decision) -> None:
        """node/change_log.py logs the remedy, if the node has to wait for longer than a moment."""
        if (line := f"{decision.action}: {decision.reason}") != self._announced:
            self._announced = line
            # An embedded store reacts to `has_backups` at once: it restores, or raises an error.
            is_warning = decision.is_about_repository and not decision.has_backups
            log.log(logging.WARNING if is_warning else logging.INFO, "%s", line)
        self.decision = decision

    async def _is_confirmed(self, decision: Decision) -> bool:
        """Probe the peers again immediately before forming a cluster. The decision has to be the same."""
        if not self.formation.peers:
            return True
        again = self._decide(await self.formation.probe(), self.on_disk)
        return again.action is decision.action

    def _decide(self, reports: dict[str, PeerReport], on_disk: DiskState) -> Decision:
        own, peers, backup = self.config.node.id, self.formation.peers, self.config.backup
        restores = backup.restore_if_missing
        decision = decide(
            on_disk, own, peers, reports, bootstrap=self._bootstrap, repo=backup.repo, restores=restores
        )
        return self._revised(decision)

    def _revised(self, decision: Decision) -> Decision:
        reason, remedy = self.formation.revise(decision.reason, decision.remedy, self.on_disk.history)
        return decision._replace(reason=reason, remedy=remedy)

    async def _open(self) -> bool:
        """Open the replica. True if that has to be tried again, as for a corrupt table that no peer can
        supply yet. If an operator has put other state here, the node stays up, but serves nothing."""
        try:
            opened = await opening.open_with_repair(
                self.env,
                self.io_thread,
                self.paths,
                self.config,
                self.metrics,
                [*self.formation.peers.values()],
            )
        except (RefusedByState, NotFound) as error:
            self.decision = Decision(Action.WAIT, error.message, error.remedy)
            log.error("%s", error)
            return False
        except Corrupt as error:
            if self.on_disk.sole_voter or not self.formation.peers:
                own, repo = self.config.node.id, self.config.backup.repo
                raise with_remedy(error, self.on_disk, own, repo) from error
            if not repair.is_of_table(self.paths, error):
                self.on_disk = (await self._look())._replace(corruption=error.message)
                return True
            own, repo = self.config.node.id, self.config.backup.repo
            end = await self.io_thread.run(partial(log_end, self.env.disk, self.paths))
            self.on_disk = self.on_disk._replace(unopened=error.message, end=end)
            remedy = remedy_for_corruption(self.on_disk, own, self.formation.peers, self._reports, repo)
            self.decision = self._revised(Decision(Action.WAIT, error.message, remedy))
            self._retry_s = _OPEN_AGAIN_S
            return True
        self.on_disk = self.on_disk._replace(unopened="")
        for kind, outcome in opened.corruption:
            self.metrics.count_corruption(kind, outcome)
        replica = Replica(self.env, self.config, self.paths, opened, self.metrics, self)
        self.replica, replica.page = replica, self._page
        replica.peers.unreachable = self.formation.unreachable
        self.env.net.bind(replica.peers)
        try:
            self.directory.watch_state(replica.wal)
            await replica.start()
        except (NeumannError, OSError) as error:
            await end_all(partial(self._close_replica, hand_over=False), failed=error)
        self.spawn(self._audit(replica))
        self.spawn(self._watch(replica))
        self.spawn(self._collect_problems(replica))
        return False

    def _check_state(self, *, is_led: bool) -> None:
        """Without a leader, the advice may be to begin a cluster with the state of this node. Find out once
        whether that is possible, and again later if it is not. A member may run with a corrupt table, because
        it reads only what it needs, and a leader's cluster repairs it."""
        now_ns = self.env.clock.monotonic_ns()
        if is_led != self._is_led:
            self._is_led, self._check_at_ns = is_led, now_ns + int(_UNLED_S * 1e9)
            self.on_disk = self.on_disk._replace(intact=True)
        elif not is_led and 0 < self._check_at_ns <= now_ns and self.on_disk.vote:
            self._check_at_ns = 0
            self.spawn(self._try_state(self.on_disk.history))

    async def _try_state(self, history: History | None) -> None:
        corruption = ""
        try:
            await self.env.jobs.run(CHECK, {"data_dir": self.paths.root}, is_idle=True)
        except NeumannError as error:
            corruption = error.message
        if self._is_led or self.on_disk.history != history:
            return
        self.on_disk = self.on_disk._replace(intact=not corruption)
        if corruption:
            log.error("no cluster can be bootstrapped from the state of this node: %s", corruption)
            self._check_at_ns = self.env.clock.monotonic_ns() + int(_CHECK_AGAIN_S * 1e9)

    async def _audit(self, replica: Replica) -> None:
        while self.replica is replica:
            await replica.snapshots.audit()
            try:
                self.metrics.usage = await self.io_thread.run(partial(usage_of, self.env.disk, self.paths))
            except OSError as error:
                log.info("the size of aside/ will be measured later: %s", error)
            await asyncio.sleep(_AUDIT_S)

    # --- is the directory still there? ------------------------------------------------------------

    async def _watch_directory(self) -> None:
        """An idle node has no write at stake, and checks half as often."""
        while self.directory.error is None:
            synced = self.replica and self.replica.wal.synced
            await asyncio.sleep(_DIRECTORY_S)
            if synced == (self.replica and self.replica.wal.synced):
                await asyncio.sleep(_DIRECTORY_S)
            await self._check_directory()

    async def _check_directory(self) -> None:
        replica, started_ns = self.replica, self.env.clock.monotonic_ns()
        io_thread = replica.io_threads.wal if replica is not None else self.io_thread
        wal = replica.wal if replica is not None else None
        await io_thread.run(partial(self.directory.check_and_renew_lock, wal))
        self._checked(started_ns)

    def check_directory_if_overdue(self) -> None:
        """Call it before a write in an in-process store, whose application may have blocked the loop and so
        the periodic check. Without other members, the log is never truncated."""
        now_ns = self.env.clock.monotonic_ns()
        if now_ns - self._checked_ns > _DIRECTORY_OVERDUE_NS:
            self.directory.check(None if self.replica is None else self.replica.wal)
            self._checked(now_ns)

    def _checked(self, started_ns: int) -> None:
        self._checked_ns = started_ns
        if (error := self.directory.error) is not None:
            if self.replica is not None:
                self.replica.fail(error)
            self.fail(error)

    async def _check_directory_at_stop(self) -> None:
        """A stop must not look clean if the last writes went into deleted files. During a handover, nothing
        waits for `failed` any more."""
        await self._check_directory()
        if self.directory.error is not None:
            raise self.directory.error

    # --- the end ----------------------------------------------------------------------------------

    async def stop(self) -> None:
        """Stop in order; a leader hands over first. Everything is closed, even if a part of it fails."""
        if self._is_stopped:
            return
        self._is_stopped = True
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await end_all(
            lambda: asyncio.wait(tasks) if tasks else None,
            self._check_directory_at_stop,
            partial(self._close_replica, hand_over=True),
            lambda: self.protector.close() if self.protector is not None else None,
            self.formation.close,
            self.env.net.close,
            self.env.jobs.close,
            self.io_thread.close,
            self.directory.unlock,
        )

    async def _close_replica(self, *, hand_over: bool) -> None:
        replica = self.replica
        if replica is None:
            return

        def forget() -> None:
            self.replica = None

        async def flush() -> None:
            had_failed = replica.failure is not None
            await replica.archiving.flush()
            if replica.failure is not None and not had_failed:
                raise replica.failure

        first: tuple[End, ...] = (replica.archiving.close,)
        if hand_over:
            first = (flush, *first, replica.hand_over)
        await end_all(*first, forget, replica.stop, self.directory.forget_state)

    def fail(self, error: BaseException) -> None:
        """End this node with an error; `failed` gets it."""
        if not self.failed.done():
            self.failed.set_result(_failure_of(error))

    def spawn(self, work: Any) -> None:
        """Run a coroutine in the background. If it fails, the node fails."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("a background task failed", exc_info=error)
            self.fail(error)

    # --- for Node ---------------------------------------------------------------------------------

    def running_replica(self) -> Replica:
        """The replica that runs here; Unavailable says why there is none, or why it has failed."""
        if self.replica is None or self.replica.failure is not None:
            raise self.not_serving()
        return self.replica

    def serving(self, *, is_anonymous: bool = False) -> tuple[bool, str, str]:
        """(serves, reason in one line, remedy). An anonymous caller gets no text from a backend."""
        replica = self.replica
        if replica is None:
            if is_anonymous and self.decision.public_reason:
                return False, self.decision.public_reason, "see the node's log, or run neumann-admin status"
            return False, self.decision.reason, self.decision.remedy
        if replica.failure is not None:
            return False, str(replica.failure), "see the node's log"
        if (ended := replica.timeline_error()) is not None:
            return False, ended.message, ended.remedy
        reason, remedy = self.guard.reason(replica)
        if not replica.raft.leader:
            remedy, history = remedy or self._remedy_without_leader(replica), replica.manifest.history
            return False, *self.formation.revise(reason or "no leader", remedy, history)
        if not self.guard.serves:
            return False, reason or "checking the peers for other timelines", remedy or "try again"
        return True, "", ""

    def _remedy_without_leader(self, replica: Replica) -> str:
        last, lost = replica.raft.last, "" if replica.raft.floor == (0, 0) else "the log lost entries"
        on_disk = self._state_of(replica)._replace(end=(last.term, last.index), corruption=lost)
        peers, reports = self._peers_and_voters(replica), self.formation.responding
        if peers.keys() - reports.keys() - self.formation.unreachable.keys():
            return "try again"  # a peer that has not been probed since the leader was lost may be serving
        return remedy_without_leader(on_disk, self.config.node.id, peers, reports, self.config.backup.repo)

    def _peers_and_voters(self, replica: Replica) -> dict[str, str]:
        """A voter counts for the quorum even if `peers` no longer lists it."""
        voters = {n: replica.address_of(n) for n in replica.raft.voters if n != self.config.node.id}
        return voters | dict(self.formation.peers)

    def who(self) -> dict[str, Any]:
        """This node's response to the probe of a peer."""
        serves, is_ending = self.serving()[0], self.guard.is_ending
        report = self.formation.who(self.on_disk, self.replica, serves=serves, is_ending=is_ending)
        problems = status.own_problems(self.replica) if self.replica is not None else []
        if self.replica is None and self.decision.is_about_repository:
            report["repository"] = [self.decision.reason, self.decision.remedy, self.decision.public_reason]
        return report | {"problems": [astuple(problem) for problem in problems]}

    def not_serving(self, *, is_anonymous: bool = False) -> NeumannError:
        """The error for a request that this node can't serve now."""
        _, reason, remedy = self.serving(is_anonymous=is_anonymous)
        return Unavailable(f"this node does not serve: {reason}", remedy=remedy)

    def use_page(self, page: ChangePage) -> None:
        """Have this replica and all later ones keep the page up to date."""
        self._page = page
        if self.replica is not None:
            self.replica.page = page
            self.replica.update_page()

    def take_config(self, config: Config) -> None:
        self.config = self.formation.config = config
        if self.replica is not None:
            self.replica.config = config
            self.replica_changed()

    # --- ReplicaOwner -----------------------------------------------------------------------------

    def replica_changed(self) -> None:
        """The replica may call it before its constructor has returned."""
        replica = self.replica
        if replica is None:
            return
        if replica.failure is not None:
            self.fail(replica.failure)
        replica.archiving.update()
        self._guard(replica)

    def needs_snapshot(self, leader: str, offer: SnapshotOffer) -> None:
        if not self._is_installing and not self._acting.locked() and self.replica is not None:
            self._is_installing = True
            self.spawn(self._install(self.replica, leader, offer))

    # --- may this replica serve? ------------------------------------------------------------------

    def _guard(self, replica: Replica) -> None:
        """The formation guard. Once after each start, the first leader asks its peers whether they serve
        another history of this cluster, and serves nothing before they have responded. A follower relies on
        its leader."""
        if self.guard.serves:
            return
        if replica.raft.role != "leader":
            self.guard.serves = bool(replica.raft.leader)
        elif not (self._is_guarding or self.guard.has_evaluated):
            self._is_guarding = True
            self.spawn(self._probe_as_leader(replica))

    async def _probe_as_leader(self, replica: Replica) -> None:
        try:
            has_fencing = replica.state.feature_level >= FENCING_LEVEL
            reports = await (self.guard.probe(replica) if has_fencing else self.formation.probe())
            decision = self._decide(reports, self._state_of(replica))
            if decision.action is not Action.RUN:
                await self._close_and_wait(replica, decision)
            elif not has_fencing:
                self.guard.serves = True
                self.replica_changed()
        finally:
            self._is_guarding = False

    async def _watch(self, replica: Replica) -> None:
        """Probe the peers once a second."""
        await asyncio.sleep(_WATCH_S)
        while self.replica is replica:
            await asyncio.gather(asyncio.sleep(_WATCH_S), self._probe_peers(replica))

    async def _collect_problems(self, replica: Replica) -> None:
        """A leader polls the members for its verdict, because Raft's replies have a fixed format. Releases up
        to 0.3.0 report nothing."""

        async def poll(node_id: str) -> None:
            try:
                report = await self.env.net.call(replica.address_of(node_id), "who", [], _POLL_S)
                problems = [Problem(*map(str, fields)) for fields in dict(report).get("problems", ())]
                replica.peers.problems[node_id] = problems
            except (NeumannError, TypeError, ValueError) as error:
                log.debug("the last report of %s stays in effect: %s", node_id, error)

        while self.replica is replica:
            others = status.heard_lately(replica) - {replica.identity.node_id} if replica.leads else ()
            await asyncio.gather(asyncio.sleep(_POLL_S), *map(poll, sorted(others)))

    async def _probe_peers(self, replica: Replica) -> None:
        """A leader asks whether another timeline is served. A replica without a leader asks whether
        the cluster has removed it: a removed member gets no messages."""
        has_fencing = replica.state.feature_level >= FENCING_LEVEL
        self._check_state(is_led=bool(replica.raft.leader))
        if replica.raft.leader:
            if self.formation.peers and has_fencing and replica.raft.role == "leader":
                await self.guard.probe(replica)
            else:
                self.formation.forget()  # it does not probe now, so the results would become outdated
            return
        self._reports = await self.formation.probe(self._peers_and_voters(replica))
        reports = {n: report for n, report in self._reports.items() if n in self.formation.peers}
        removed = was_removed(self._state_of(replica), self.config.node.id, reports)
        if removed is not None:
            await self._close_and_wait(replica, removed)
        elif has_fencing:
            self.guard.observe(replica, reports)

    async def _close_and_wait(self, replica: Replica, decision: Decision) -> None:
        """Close the replica because of the peers' reports, and probe them until it may run again."""
        async with self._acting:
            if self.replica is not replica or self._is_installing or replica.failure is not None:
                return
            log.warning("not serving: %s; %s", decision.reason, decision.remedy)
            self.decision = decision
            await self._close_replica(hand_over=False)
        self._start_probing()

    def _state_of(self, replica: Replica) -> DiskState:
        raft = replica.raft
        return self.on_disk._replace(
            vote=True,
            sole_voter=raft.configuration.voters == (self.config.node.id,),
            history=replica.manifest.history,
            members_index=raft.configuration_index,
            feature_level=replica.state.feature_level,
        )

    # --- install ----------------------------------------------------------------------------------

    async def _install(self, replica: Replica, leader: str, offer: SnapshotOffer) -> None:
        """Install the leader's snapshot. It is fetched while the replica still runs. Then the replica is
        closed, the snapshot put in place, and the replica opened again. If the fetch fails, it is tried
        again. A replica that has failed meanwhile stays as it is: one that has diverged is neither replaced
        nor opened again (R5)."""
        try:
            fetched = await self._fetch(replica, leader, offer)
            point = fetched.manifest.point
            if replica.failure is not None or replica.holds(point):
                return
            await self._close_replica(hand_over=False)
            if self.failed.done():  # while the archiver was closed
                return
            # It has acknowledged frames until it was closed. Keep those after the snapshot.
            if not replica.holds(point):
                segment_bytes = self.config.wal.segment_bytes_max
                await self.io_thread.run(
                    lambda: install.activate(self.env.disk, self.paths, fetched, segment_bytes)
                )
                log.info("installed snapshot %s of %s", fetched.manifest.snapshot_id, leader)
            if await self._open():
                self._start_probing()
        except (NeumannError, OSError) as error:
            if self.replica is None:
                if not is_full(error):
                    raise
                self._wait_for_space(error)
                self._start_probing()
                return
            if isinstance(error, FormatTooNew):
                raise
            log.warning("snapshot %d could not be fetched: %s", offer.index, error)
            await asyncio.sleep(_INSTALL_AGAIN_S)
        finally:
            self._is_installing = False

    async def _fetch(self, replica: Replica, leader: str, offer: SnapshotOffer) -> install.FetchedSnapshot:
        """The leader may have moved by an entry that this replica lacks, so `peers` is the second choice."""

        async def fetch(address: str) -> install.FetchedSnapshot:
            return await install.fetch(
                self.env.net, address, offer, self.env.disk, self.io_thread, self.paths
            )

        if not (known := replica.address_of(leader)):
            raise Unavailable(f"the address of the leader {leader} is unknown", remedy="add it to node.peers")
        try:
            return await fetch(known)
        except NeumannError as error:
            if (configured := self.config.node.peers.get(leader, known)) == known:
                raise
            log.warning("snapshot %d could not be fetched from %s: %s", offer.index, known, error)
            return await fetch(configured)

    # --- rejoin -----------------------------------------------------------------------------------

    async def rejoin(self) -> str:
        """Set this node's state aside, join as new, and return the id of the directory in `aside/`.
        RefusedByState if the cluster may need the state (node/rejoin.py), NotFound if there is none. It goes
        on if the caller goes away, because the replica may already be closed."""
        task = asyncio.get_running_loop().create_task(self._rejoin())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return await asyncio.shield(task)

    async def _rejoin(self) -> str:
        reports = await self.formation.probe_after_wait()
        async with self._acting:
            on_disk = self._state_of(self.replica) if self.replica is not None else self.on_disk
            if not on_disk.vote and on_disk.data is None:
                raise NotFound("this node has no state", remedy="it joins automatically")
            refused = rejoin.refusal(on_disk, self.config.node.id, reports, is_stopped=False)
            if refused is not None:
                raise refused
            if self._is_installing:
                raise Unavailable("a snapshot is being installed here", remedy="try again")
            if self._was_full:
                raise DiskFull(self.decision.reason, remedy=self.decision.remedy)
            await self._leave(rejoin.consenting_leader(on_disk, self.config.node.id, reports))
            return await self._set_aside()

    async def _leave(self, peer: PeerReport | None) -> None:
        """Close the replica, so that no quorum counts on it, and ask the leader that `peer` knows for its
        final consent (node/rejoin.py). If the leader refuses, the replica is opened again."""
        self.decision = Decision(
            Action.WAIT, "waiting for the leader to confirm that this node's state can be set aside"
        )
        replica = self.replica
        try:
            await self._close_replica(hand_over=True)
            departure = await self.io_thread.run(
                lambda: rejoin.departure_of_disk(self.env.disk, self.paths, self.config.node.id)
            )
            self.on_disk = await self._look()
        except (NeumannError, OSError) as error:
            raise self._rejoin_failed(error) from error
        if replica is not None:
            departure = departure.at_least(replica.durability.vote.start_number, replica.raft.term)
        if self.on_disk.moved:
            departure = departure._replace(address=self.config.node.advertise)
        if peer is not None:
            try:
                await rejoin.request_consent(self.env.net, peer, departure)
            except BaseException:
                self._start_probing()
                raise

    async def _set_aside(self) -> str:
        """Set the state of the closed replica aside."""
        try:
            self.formation.renew()  # first, because the node may notice only later that its state has gone
            now_ns = self.env.clock.wall_ns()
            aside_id: str = await self.io_thread.run(
                lambda: swap.set_aside(self.env.disk, self.paths, "rejoin", now_ns)
            )
            self.on_disk = await self._look()
        except (NeumannError, OSError) as error:
            raise self._rejoin_failed(error) from error
        log.warning("set aside as %s/%s: this node joins as new", self.paths.aside, aside_id)
        self.decision = Decision(Action.WAIT, "its state was set aside, and it joins as new")
        self._start_probing()
        return aside_id

    def _rejoin_failed(self, error: Exception) -> BaseException:
        """The error for a rejoin that failed after the replica was closed. After DiskFull the node waits for
        disk space; then it finishes the rejoin or runs as before. Any other error, such as StorageFailed,
        ends the node."""
        if not is_full(error):
            failure = _failure_of(error)
            self.fail(failure)
            return failure
        self._wait_for_space(error)
        self._start_probing()
        return DiskFull(self.decision.reason, remedy=_REJOIN_AGAIN)

    # --- the network ------------------------------------------------------------------------------

    def on_message(self, payload: bytes, reply: Callable[[bytes], None], name: str = "") -> None:
        """No replica runs yet; once one does, its Peers take the messages."""

    def on_reply(self, address: str, payload: bytes, name: str = "") -> None:
        """Ignored, like `on_message`."""


def _failure_of(error: BaseException) -> BaseException:
    """An error of the disk as StorageFailed (R9); any other error as it is."""
    if not isinstance(error, OSError):
        return error
    return StorageFailed(f"the node stops: {error}", remedy="check the disk, then restart the node")
