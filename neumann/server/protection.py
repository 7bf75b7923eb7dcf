"""`[backup] protect`: what a leader does so that the cluster is archived and backed up by itself.

The archiver copies each sealed segment to the place, with an archive_command that the server derives from the
key. Beside it, this runs verbs of `neumann-admin` as child processes, so the event loop does none of their
work:

    wal-receive    all the time: the open segment is there too, less than a second behind
    backup-create, backup-verify, expire    one after the other, when the newest verified backup is older than
                                            `backup_every`

A verb that fails is run again, after growing pauses. Two nodes may think for a while that they lead, and both
run these verbs: each of them allows that.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Callable
from typing import Any

from neumann.env.programs import ProgramEnd, Programs
from neumann.errors import NeumannError
from neumann.node.node import Node
from neumann.recovery.targets import parse_time
from neumann.upkeep.metrics import Protected

_log = logging.getLogger(__name__)
_POLL_S = 0.1
_UNUSED_POLL_S = 2.0
_STEP_S = 1.0
_LOOK_S = 3600.0
"""After so long, look into the place again: drills and other nodes write there too."""
_PAUSE_S = 0.25
_RECEIVE_PAUSE_S_MAX, _BACKUP_PAUSE_S_MAX = 30.0, 3600.0
_TAIL_S = 5.0
_RECEIVE = ("wal-receive", "--status-interval", "0.25", "--format", "json")
_BACKUP = (("backup-create",), ("backup-verify", "latest"), ("expire", "--confirm"))


def _report(task: asyncio.Task[None]) -> None:
    """A task that ends by itself is a bug. The node goes on, and its log says why it is not protected."""
    if not task.cancelled():
        _log.error("`[backup] protect` has no effect until a restart", exc_info=task.exception())


class Protection:
    """See the module. It works from `start` to `close`."""

    def __init__(self, node: Node, programs: Programs) -> None:
        self._node = node
        self._programs = programs
        self._clock = node.env.clock
        self._tasks: list[asyncio.Task[None]] = []
        self._in_a_row: dict[str, int] = {}
        self._verified: dict[tuple[str, str], int] = {}
        """When this process began its last good backup, in elapsed time, by place and timeline."""

    def start(self) -> None:
        """Begin."""
        loop = asyncio.get_running_loop()
        self._tasks = [loop.create_task(self._receive()), loop.create_task(self._back_up())]
        for task in self._tasks:
            task.add_done_callback(_report)

    async def close(self) -> None:
        """End the running verbs. Each of them can be killed at any moment."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def finish_tail(self) -> None:
        """Before an orderly stop: wait until the place has all that is committed now, but only for some
        seconds."""
        replica = self._node.replica
        if replica is None or not self._place():
            return
        through, deadline = replica.raft.commit_index, asyncio.get_running_loop().time() + _TAIL_S
        while self._place() and self._seen.received_index < through:
            if asyncio.get_running_loop().time() > deadline:
                _log.warning("stopping, and %s may lack the newest writes", self._place())
                return
            await asyncio.sleep(_POLL_S)

    @property
    def _poll_s(self) -> float:
        """The time until the next look at who leads. Without a place only a reload can change anything."""
        return _POLL_S if self._node.config.backup.protect else _UNUSED_POLL_S

    @property
    def _seen(self) -> Protected:
        return self._node.host.metrics.protected

    def _place(self) -> str:
        """The place, if this node leads and the archive there has begun; else ""."""
        replica = self._node.replica
        if replica is None or not replica.leads or not replica.state.archiving.on:
            return ""
        return self._node.config.backup.protect if replica.archiving.archiver.has_history else ""

    async def _run(
        self, *words: str, is_idle: bool = False, heard: Callable[[str], None] | None = None
    ) -> ProgramEnd | None:
        """Run a verb to its end. None if it was killed because this node does not protect that place any
        more."""
        place = self._place()
        run = self._programs.run(*words, "--quiet", is_idle=is_idle, heard=heard)
        task = asyncio.get_running_loop().create_task(run)
        try:
            while not task.done() and self._place() == place:
                await asyncio.wait([task], timeout=_POLL_S)
        finally:
            task.cancel()
            await asyncio.wait([task])
        return None if task.cancelled() else task.result()

    # --- the log ---------------------------------------------------------------------------------

    async def _receive(self) -> None:
        """Keep wal-receive running while this node leads."""
        while True:
            if not (place := self._place()):
                await asyncio.sleep(self._poll_s)
            elif end := await self._run(*_RECEIVE, f"{place}/wal", heard=self._received):
                await asyncio.sleep(self._failed("wal-receive", end.error, _RECEIVE_PAUSE_S_MAX))

    def _received(self, line: str) -> None:
        """wal-receive says how far it is."""
        lag: dict[str, Any] = json.loads(line)
        self._seen.received_index = lag["last_index"]
        self._seen.received_ns = self._clock.wall_ns() - round(lag["seconds"] * 1e9)
        self._works("wal-receive")

    # --- backups ---------------------------------------------------------------------------------

    async def _back_up(self) -> None:
        """Whenever the newest backup is too old, make another one, and verify it."""
        while True:
            place, every_s = self._place(), self._node.config.backup.backup_every
            if not (place and every_s):
                await asyncio.sleep(self._poll_s)
                continue
            until_ns = self._clock.elapsed_ns() + round(await self._look(place, every_s) * 1e9)
            while self._clock.elapsed_ns() < until_ns and place == self._place():
                await asyncio.sleep(_STEP_S)
                if every_s != self._node.config.backup.backup_every:
                    break

    async def _look(self, place: str, every_s: float) -> float:
        """Do what is due; returns the time until the next look. The place itself says when the last good
        backup was made: another node may have led then. With a wrong clock that time may never look right. So
        a backup that this process made counts by elapsed time too."""
        listed = await self._run("backup-list", "--format", "json", "--repo", place, is_idle=True)
        if listed is None:
            return _POLL_S
        if not listed.output:
            return self._failed("backup-list", listed.error, _BACKUP_PAUSE_S_MAX)
        self._works("backup-list")
        newest_ns = self._take(json.loads(listed.output))
        ages_ns, line = [self._clock.wall_ns() - newest_ns], (place, self._timeline())
        if newest_ns and line in self._verified:
            ages_ns.append(self._clock.elapsed_ns() - self._verified[line])
        age_s = min((age_ns / 1e9 for age_ns in ages_ns if age_ns >= 0), default=every_s)
        if age_s < every_s:
            return min(every_s - age_s, _LOOK_S)
        begun_ns = self._clock.elapsed_ns()
        for verb, *words in _BACKUP:
            end = await self._run(verb, *words, "--repo", place, is_idle=True)
            if end is None:
                return _POLL_S
            if end.status:
                return self._failed(verb, end.error, _BACKUP_PAUSE_S_MAX)
            self._works(verb)
            _log.info("%s: %s", verb, end.output)
            if verb == "backup-verify":
                self._verified = {line: begun_ns}
        return _POLL_S

    def _timeline(self) -> str:
        replica = self._node.replica
        return str(replica.identity.timeline) if replica is not None else ""

    def _take(self, listed: dict[str, Any]) -> int:
        """Remember what the place has; returns the time of the newest backup that counts, or 0.

        It was verified, and is of this timeline: the archive may lack the end of the one before, and then no
        older backup leads here.
        """
        seen, backups = self._seen, listed["backups"]
        seen.backup_ns = max((parse_time(one["time"]) for one in backups if one["complete"]), default=0)
        good = [
            (parse_time(check["ended"]), check["kind"]) for check in listed["checks"] if not check["error"]
        ]
        seen.proven_ns, seen.proven_by = max(good, default=(0, ""))
        counting = [one for one in backups if one["verified"] and one["timeline"] == self._timeline()]
        return max((parse_time(one["time"]) for one in counting), default=0)

    # --- failures --------------------------------------------------------------------------------

    def _works(self, verb: str) -> None:
        if failures := self._in_a_row.pop(verb, 0):
            self._seen.last_error = ""
            _log.warning("%s works again, after %d failures", verb, failures)

    def _failed(self, verb: str, error: NeumannError, pause_s_max: float) -> float:
        """Count a failure, and log the first one and then at doubling intervals. Returns the pause until the
        next attempt."""
        count = self._in_a_row[verb] = self._in_a_row.get(verb, 0) + 1
        self._seen.failures[verb] += 1
        self._seen.last_error = f"{verb}: {error}"
        if count & (count - 1) == 0:
            _log.warning("%s fails, and is run again (failure %d): %s", verb, count, error)
        return min(pause_s_max, _PAUSE_S * 2.0 ** min(count, 20))
