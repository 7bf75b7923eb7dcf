"""The 40 days, and the restores. The drill's record of acknowledged writes says what must come back."""

from __future__ import annotations

import contextlib
import json
import random
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from typing import NamedTuple

from tests.campaigns.runbook import costs, lines
from tests.campaigns.runbook.clocks import Clocks
from tests.campaigns.runbook.quiet_week import QuietWeek
from tests.procedures.drill.__main__ import FAILURES
from tests.procedures.drill.record import State
from tests.procedures.drill.stage import DrillFailed, Row, Stage, wait_until
from tests.support.cluster import Cluster, Member
from tests.support.site import BACKUP, NEW_NODES, NODES
from tests.support.standard_tools import ByHand

_LAST_DAY = 40
_OLDEST_TARGET_DAY = 12
"""The log is kept for 30 days."""
_ROWS, _CHANGES_A_DAY = 2000, 30
_RECIPES = ("Copy a snapshot", "Create a full backup", "Pack all snapshots during a pause")


class Calendar(NamedTuple):
    """The days on which the daily jobs run, those of the weekly jobs, and the length of the quiet week."""

    daily: Sequence[int]
    weekly: Sequence[int]
    quiet_hours: int


EVERY_DAY = Calendar(range(1, _LAST_DAY + 1), range(5, _LAST_DAY + 1, 7), 7 * 24)
SHORT = Calendar(range(5, _LAST_DAY + 1, 7), (5, _LAST_DAY), 24)
"""Retention counts a gap between backups for at most eight days, so longer steps would expire nothing."""


class Saved(NamedTuple):
    """A recovery target or the date of a tarball, and the rows that it must restore."""

    name: str
    state: State


class Scenario:
    """The seed chooses the writes, the machine that is replaced, the days of faults, and those to restore."""

    def __init__(self, site: ByHand, stage: Stage, clocks: Clocks, seed: int) -> None:
        self.problems: dict[str, str] = {}
        """The first failure of each step."""
        self._site, self._stage, self._clocks = site, stage, clocks
        self._random = random.Random(seed)
        self._targets: dict[int, Saved] = {}
        self._indexes_after_targets: dict[int, int] = {}
        self._tarballs: dict[int, Saved] = {}
        stage.cluster = site.cluster

    def run(self, calendar: Calendar) -> None:
        self._stage.terminal.say(f"{calendar.quiet_hours} quiet hours")
        QuietWeek(self._site, self._clocks, self._random, self._stage.say).run(
            calendar.quiet_hours, self._step
        )
        with self._step("aging"):
            self._age(calendar)
        if "aging" in self.problems:
            return
        days = [day for day in calendar.daily if _OLDEST_TARGET_DAY <= day < _LAST_DAY]
        with self._step("point-in-time recovery"):
            self._restore_to(self._random.choice(days))
        with self._step("full restore"):
            self._restore_tarball(self._tarballs[self._random.choice(days)])
        with self._step("disaster recovery"):
            self._recover_at_new_site(self._tarballs[calendar.weekly[-1]])

    @contextlib.contextmanager
    def _step(self, name: str) -> Iterator[None]:
        """Record a failure and continue, so that one run reports every procedure that fails."""
        try:
            yield
        except (*FAILURES, AssertionError) as error:
            self.problems.setdefault(name, str(error) or repr(error))
            self._stage.say(f"{name} FAILED: {error!s:.200}")
            self._stage.report_crashes()

    def _type(self, text: str, machines: tuple[str, ...] = ("n1",)) -> str:
        return lines.run(self._site, text, machines)

    # --- the 40 days -----------------------------------------------------------------------------

    def _age(self, calendar: Calendar) -> None:
        stage, cluster = self._stage, self._site.cluster
        cluster.start("--bootstrap")
        cluster.wait_voters(3)
        stage.connect()
        stage.users.load([(f"city-{number}", self._value()) for number in range(_ROWS)], None)
        self._type(lines.SNAPSHOT)
        self._flush_archive()
        first_segment = min(self._site.repository.glob("wal/*.wal"))
        replacement_day, previous = self._random.choice(calendar.daily[:-1]), 0
        outage_day = self._random.choice(calendar.daily[:-1])
        for day in calendar.daily:
            stage.terminal.say(f"day {day}")
            self._let_rows_expire(hours=24 * (day - previous))
            previous = day
            if day == replacement_day:
                self._replace(self._random.choice(cluster.members))
            self._daily_jobs(day)
            if day in calendar.weekly:
                self._weekly_jobs()
            if day == outage_day:
                self._night_without_quorum()
        self._pass_time(hours=2)
        self._type(lines.WEEKLY_CRON, (BACKUP,))  # deletes what the last run has marked
        if first_segment.exists():
            raise DrillFailed(f"the oldest log has not expired: {first_segment}")

    def _value(self) -> dict[str, str]:
        return {"name": self._random.randbytes(20).hex()}

    def _change_rows(self) -> None:
        """Insert, overwrite and delete a few rows. Most stay as they are, so their table file grows old."""
        deleted, *written = self._random.sample(range(_ROWS + _ROWS // 10), _CHANGES_A_DAY)
        self._stage.users.load([(f"city-{number}", self._value()) for number in written], None)
        self._stage.users.put(f"city-{deleted}", None)

    def _let_rows_expire(self, hours: int) -> None:
        """The record never has the expiring rows, so a restore must not bring them back."""
        node = self._site.cluster["n1"]
        for number in range(3):
            lifetime_s = self._random.randrange(3600, 20 * 3600)
            node.must_request("PUT", f"/kv/sessions/{number}?expires_in={lifetime_s}", number)
        self._flush_archive()
        self._pass_time(hours)
        digest = self._stage.record.state().digest()
        wait_until(
            lambda: node.request("GET", "/admin/stats").body.get("content_digest") == digest,
            "the rows have not expired, or differ from the record",
        )

    def _pass_time(self, hours: int) -> None:
        """A leader steps down after a suspension, so wait for the next one."""
        cluster = self._site.cluster
        term = cluster.leader().status()["term"]
        self._clocks.step(hours)
        cluster.wait_for(lambda status: status["term"] > term and status["leader"], "a new leader")
        cluster.wait_serving()

    def _flush_archive(self) -> None:
        self._site.cluster["n1"].must_request("POST", "/admin/archive/flush")

    def _replace(self, member: Member) -> None:
        self._stage.say(f"{member.id} is replaced by a machine with an empty disk")
        self._site.lose_disks(member.id)
        self._site.cluster.start("--bootstrap")
        self._site.cluster.wait_voters(3)

    def _daily_jobs(self, day: int) -> None:
        record = self._stage.record
        self._change_rows()
        self._targets[day] = Saved(f"{self._clocks.now():%FT%T.%fZ}", record.state())
        self._indexes_after_targets[day] = self._stage.users.put("city-0", self._value()).index
        self._change_rows()
        self._type(lines.SNAPSHOT)
        self._change_rows()
        today = self._site.replaced[lines.TODAY] = f"{self._clocks.now():%Y%m%d}"
        self._type(lines.FULL_BACKUP)
        self._type("mv neumann-backup-*.tar.gz /mnt/backup/")
        self._tarballs[day] = Saved(today, record.state())
        self._change_rows()
        self._flush_archive()
        for member in self._site.cluster.members:
            with self._step("daily cron job"):
                self._cron(member)

    def _cron(self, member: Member) -> None:
        """The node has pruned its snapshots, so it keeps every file that is left."""
        assert member.request("POST", "/admin/verify").status == HTTPStatus.ACCEPTED
        wait_until(
            lambda: not member.must_request("GET", "/admin/verify")["running"], "the scrub has not ended"
        )
        snapshots = member.data / "raft/snapshots"
        kept = set(snapshots.rglob("*"))
        self._type(lines.DAILY_CRON, (member.id,))
        if deleted := kept - set(snapshots.rglob("*")):
            raise DrillFailed(f"it deleted {len(deleted)} files of kept snapshots, such as {max(deleted)}")

    def _weekly_jobs(self) -> None:
        self._type(
            f"aws s3 cp /mnt/backup/neumann-backup-{lines.TODAY}.tar.gz s3://backups/neumann/latest.tar.gz"
        )
        with self._step("verification of the repository"):
            self._type("neumann-admin verify --repo /backups/neumann", (BACKUP,))
        self._type(lines.WEEKLY_CRON, (BACKUP,))

    def _night_without_quorum(self) -> None:
        """The next day's jobs, and the restores, show that this night has harmed nothing."""
        self._stage.say("n2 and n3 are down while the jobs run")
        cluster = self._site.cluster
        for member in cluster.members[1:]:
            member.stop()
        cluster.wait_for(lambda status: not status.get("leader"), "the loss of the leader")
        with self._step("night without a quorum"):
            self._check_jobs_fail()
        self._type("rm -f neumann-backup-*.tar.gz")
        cluster.start("--bootstrap")
        self._change_rows()  # No job has left the writes paused.

    def _check_jobs_fail(self) -> None:
        """No snapshot can be taken, so each job must tell cron, and leave the earlier backups as they are.

        The original jobs run with `set -e`, beside the manual's scripts. All wait for a leader concurrently.
        """
        site = self._site
        backups = [*site.repository.glob("*.tar.gz"), *site.repository.glob("snapshots/*-*/*")]
        before = {path: path.read_bytes() for path in backups}
        with ThreadPoolExecutor() as pool:
            jobs = {name: pool.submit(site.run_recipe, name, "n1") for name in _RECIPES}
            for name, text in (("original snapshot", lines.SNAPSHOT), ("original backup", lines.FULL_BACKUP)):
                jobs[name] = pool.submit(site.run_script, "\n".join(["set -e", *lines.corrected(text)]), "n1")
        codes = {name: job.result().code for name, job in jobs.items()}
        self._stage.say(f"exit codes: {codes}")
        if changed := [
            path for path, data in before.items() if not path.exists() or path.read_bytes() != data
        ]:
            raise DrillFailed(f"the jobs have changed {len(changed)} files of backups, such as {changed[0]}")
        if not json.loads((site.repository / "metadata.json").read_text()).get("members"):
            raise DrillFailed("metadata.json no longer lists the members")
        if not all(codes.values()):
            raise DrillFailed(f"a job reports success without a new snapshot: {codes}")

    # --- the restores ----------------------------------------------------------------------------

    def _restore_to(self, day: int) -> None:
        target = self._targets[day]
        self._stage.terminal.say(f"point-in-time recovery to {target.name}")
        self._stage.disconnect()
        self._site.replaced[lines.TARGET_TIME] = target.name
        self._type(lines.CLEAR_STATE + lines.COPY_LATEST)
        with self._step("length of the replay"):
            self._stage.say(costs.check_replay(self._site, "n1", self._indexes_after_targets[day]))
        self._type(f"{lines.REPLAY}\n{lines.START_NODES}")
        self._check(self._site.cluster, target.state)

    def _restore_tarball(self, tarball: Saved) -> None:
        self._stage.terminal.say(f"full restore of the tarball of {tarball.name}")
        self._site.replaced[lines.TARBALL_DATE] = tarball.name
        self._type(f"cp /mnt/backup/neumann-backup-{tarball.name}.tar.gz .", NODES)
        self._type(lines.FULL_RESTORE, NODES)
        self._check(self._site.cluster, tarball.state)

    def _recover_at_new_site(self, tarball: Saved) -> None:
        self._stage.terminal.say(f"disaster recovery from the off-site tarball of {tarball.name}")
        self._site.lose_disks(*NODES)
        self._stage.cluster = self._site.new_cluster
        self._type(lines.NEW_SITE, ("m1",))
        self._type("systemctl start neumann", NEW_NODES)
        self._check(self._site.new_cluster, tarball.state)
        self._type(lines.STATUS, ("m1",))

    def _check(self, cluster: Cluster, expected: State) -> None:
        cluster.wait_serving()
        cluster.wait_voters(3)
        self._stage.check(Row("runbook"), expected, cluster.members, expected.last)
        counted = self._type(lines.QUERY, (cluster.members[0].id,))
        if str(len(expected.rows)) not in counted.split():
            raise DrillFailed(f"{len(expected.rows)} rows expected, but the query prints {counted}")
        self._stage.say(f"all {len(expected.rows):,} rows match")
