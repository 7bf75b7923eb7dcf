"""The 40 days, and the restores. The drill's record of acknowledged writes says what must come back."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator, Sequence
from http import HTTPStatus
from typing import NamedTuple

from tests.campaigns.runbook import lines
from tests.campaigns.runbook.clocks import Clocks
from tests.procedures.drill.__main__ import FAILURES
from tests.procedures.drill.record import State
from tests.procedures.drill.stage import DrillFailed, Row, Stage, wait_until
from tests.support.cluster import Cluster, Member
from tests.support.site import BACKUP, NEW_NODES, NODES, Typed
from tests.support.standard_tools import ByHand

_LAST_DAY = 40
_OLDEST_TARGET_DAY = 12
"""The log is kept for 30 days."""
_ROWS, _CHANGES_A_DAY = 2000, 30


class Calendar(NamedTuple):
    """The days on which the daily jobs run, and those of the weekly jobs."""

    daily: Sequence[int]
    weekly: Sequence[int]


EVERY_DAY = Calendar(range(1, _LAST_DAY + 1), range(5, _LAST_DAY + 1, 7))
SHORT = Calendar(range(5, _LAST_DAY + 1, 7), (5, _LAST_DAY))
"""Retention counts a gap between backups for at most eight days, so longer steps would expire nothing."""


class Saved(NamedTuple):
    """A recovery target or the date of a tarball, and the rows that it must restore."""

    name: str
    state: State


class Scenario:
    """The seed chooses the writes, the machine that is replaced and its day, and the days to restore."""

    def __init__(self, site: ByHand, stage: Stage, clocks: Clocks, seed: int) -> None:
        self.problems: dict[str, str] = {}
        """The first failure of each step."""
        self._site, self._stage, self._clocks = site, stage, clocks
        self._random = random.Random(seed)
        self._targets: dict[int, Saved] = {}
        self._tarballs: dict[int, Saved] = {}
        stage.cluster = site.cluster

    def run(self, calendar: Calendar) -> None:
        with self._step("aging"):
            self._age(calendar)
        if "aging" in self.problems:
            return
        days = [day for day in calendar.daily if _OLDEST_TARGET_DAY <= day < _LAST_DAY]
        with self._step("point-in-time recovery"):
            self._restore_to(self._targets[self._random.choice(days)])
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
        """Run these lines, each of which must succeed. Returns their output."""
        typed = (Typed(machines, f"{command}\n", "...\n") for command in lines.corrected(text))
        return "".join(self._site.type(one, 0) for one in typed)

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
        for day in calendar.daily:
            stage.terminal.say(f"day {day}")
            self._let_rows_expire(hours=24 * (day - previous))
            previous = day
            if day == replacement_day:
                self._replace(self._random.choice(cluster.members))
            self._daily_jobs(day)
            if day in calendar.weekly:
                self._weekly_jobs()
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

    # --- the restores ----------------------------------------------------------------------------

    def _restore_to(self, target: Saved) -> None:
        self._stage.terminal.say(f"point-in-time recovery to {target.name}")
        self._stage.disconnect()
        self._site.replaced[lines.TARGET_TIME] = target.name
        self._type(lines.POINT_IN_TIME)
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
