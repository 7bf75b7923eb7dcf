"""Checks the campaign's invariants, using only what the application saw and the rows that restores give.

1. Once `wait_protected`, `close` or the upload before an exit has returned, or the verdict is SAFE, a restore
   of `latest` has those writes, or is refused with a remedy that can keep them. Only an operator discards
   them.
2. An application that runs one instance at a time is not refused, unless it starts on a directory that has
   diverged. That start is refused. If an operator overrides the refusal, the conflict is reported
   immediately, and neither side is discarded.
3. A printed `timeline-retire` command, alone or after another one, loses only the writes that it said it
   would discard. Otherwise it is refused, and changes nothing.
4. A restore of `latest` has the same outcome as it would have if no history file had expired.

Every write has a key of its own, so a state is a set of keys, which the code calls rows. A *rival* is a
timeline that conflicts with an instance's own. An *excuse* is a reason, such as an overlap of two instances,
why a conflict is legitimate for now.
"""

from collections import defaultdict
from dataclasses import dataclass, field, replace

EXPIRY_SLACK_S = 2.0
"""How early or late a row may expire, in addition to the differences between the clocks."""


class Violation(AssertionError):
    """A broken invariant. `rule` is its short name, such as "lost", which faults.py refers to."""

    def __init__(self, rule, detail):
        super().__init__(f"{rule}: {detail}")
        self.rule = rule


def require(condition, rule, detail):
    if not condition:
        raise Violation(rule, detail)


@dataclass
class Directory:
    """What the application has seen of a data directory."""

    timeline: str = ""
    rows: set = field(default_factory=set)
    is_overtaken: bool = False
    """Another instance has started or uploaded since this directory was last protected."""
    was_in_conflict: bool = False
    """It has run while a conflict was allowed, so it may have recorded a rival."""
    reported_rival: bool = False
    """An instance on it has reported a rival, so no later start may replace it automatically."""


class Checker:
    """The model of the campaign. world.py reports each event to it, and it raises Violation.

    While `excuse` is empty, nothing may be refused. `running` has the names of the running instances, and
    `directories` the data directory of each machine.
    """

    def __init__(self, bucket):
        self.bucket = bucket
        self.excuse = ""
        self.running = set()
        self.directories = defaultdict(Directory)
        self._written = {}
        """For each row, the timeline on which it was written."""
        self._promises = defaultdict(set)
        """For each timeline, the rows that were reported as protected on it."""
        self._retired = {}
        """For each retired timeline, the rows that had been written anywhere by then."""
        self._undone = set()
        """The rows that an operator has undone by restoring an earlier state."""
        self._expires_s = {}
        """For each expiring row, the wall-clock time at which it should expire."""
        self._extended = set()
        """The rows that an operator has restored, which may therefore expire later."""
        self._skews_s = {0}

    @property
    def promised(self):
        """All rows that were reported as protected, and that no operator has discarded."""
        return set().union(*self._promises.values())

    # --- the repository ------------------------------------------------------------------------------

    def check(self):
        """Require that no protected row is lost, and that `latest` is refused only with an excuse."""
        latest = self.bucket.latest()
        lost = _unreachable(self.bucket, self.promised)
        require(
            not lost, "lost", f"{sorted(lost)} were protected; latest: {latest.refusal or latest.timeline}"
        )

        # An excuse ends when the conflict is over and no instance is left to cause another.
        if not latest.refusal and not self.running:
            self.excuse = ""
        if not self.excuse:
            is_new = not self.promised and not latest.choices
            require(is_new or not latest.refusal, "refused", f"latest: {latest.refusal}")

    def check_expired_histories(self):
        """Require that `latest` does not depend on the history files that have expired."""
        if not self.bucket.expired_histories:
            return

        complete = self.bucket.copy()
        complete.objects |= self.bucket.expired_histories
        actual, expected = (
            latest._replace(refusal=str(latest.refusal))
            for latest in (self.bucket.latest(), complete.latest())
        )
        require(actual == expected, "history", f"latest is {actual}, but {expected} with all history files")

    def _allow_conflict(self, excuse):
        self.excuse = self.excuse or excuse
        for name in self.running:
            self.directories[name].was_in_conflict = True

    # --- an instance ---------------------------------------------------------------------------------

    def starts(self, instance, skew_s):
        """Record a start, and whether it excuses a conflict."""
        own_directory = self.directories[instance.name]
        excuse = "overlap" if self.running else self.excuse
        if not excuse:
            excuse = self._divergence(own_directory, instance.link)

        self.running.add(instance.name)
        self._skews_s.add(skew_s)
        if excuse:
            self._allow_conflict(excuse)
        for directory in self.directories.values():
            if directory is not own_directory or len(self.running) > 1:
                directory.is_overtaken = True

    def uploads_late(self):
        """Record that an upload of a killed instance arrives after others have started."""
        self._allow_conflict("overlap")
        for directory in self.directories.values():
            directory.is_overtaken = True

    def _divergence(self, directory, link):
        """Return why a start on this directory may cause a conflict, or "" if it must not."""
        latest = self.bucket.latest()
        if directory.timeline in self._retired and not link.is_down:
            return ""
        if directory.is_overtaken and directory.rows - latest.rows:
            return "writes that latest lacks"
        if directory.is_overtaken and link.is_down:
            return "a start during an outage"
        if directory.was_in_conflict and (latest.refusal or directory.timeline != latest.timeline):
            return "an unresolved rival"
        return ""

    def opened(self, instance, rows):
        """Check the rows that an instance serves after `open`.

        Returns whether it lacks protected rows, which it then has to report.
        """
        directory = self.directories[instance.name]

        # Unless its timeline was retired, a start must not drop what the directory had.
        if directory.timeline not in self._retired:
            dropped = directory.rows - rows - self._undone
            require(not dropped, "discarded", f"{instance.name} no longer has {sorted(dropped)}")
            is_kept = instance.timeline == directory.timeline
            require(is_kept or not directory.reported_rival, "replaced", f"{instance.name} had seen a rival")

        # Only another running instance, or an operator who overrides a refusal, excuses a stale start.
        missing = self.promised - rows
        if instance.overridden:
            self.refused(instance, instance.overridden)
        elif self.excuse != "overlap" and not self.bucket.latest().refusal:
            stale = missing & self.bucket.latest().rows - self._undone
            require(not stale, "stale", f"{instance.name} was not refused, and lacks {sorted(stale)}")

        # Without an excuse, the instance must serve the current state.
        if not self.excuse:
            require(not missing, "stale", f"{instance.name} serves without {sorted(missing)}")
            require(
                not rows & self._undone, "undone", f"{instance.name} has rows that an operator has undone"
            )

        if instance.timeline != directory.timeline:
            directory.reported_rival = False
        directory.timeline = instance.timeline
        directory.rows = set(rows)
        return bool(missing)

    def wrote(self, instance, key, expires_in):
        self._written[key] = instance.timeline
        self.directories[instance.name].rows.add(key)
        if expires_in:
            self._expires_s[key] = self._now_s() + expires_in

    def saw_tokens(self, instance, tokens):
        """Require that the expiring rows are present or gone as their times say. `tokens` are present."""
        error_s = max(self._skews_s) - min(self._skews_s) + EXPIRY_SLACK_S
        for key in sorted(self.directories[instance.name].rows & self._expires_s.keys()):
            left_s = self._expires_s[key] - self._now_s()
            if key not in tokens:
                require(left_s <= error_s, "expiry", f"{key} is gone {left_s:.0f} s early")
            elif key not in self._extended and not instance.is_replaced:  # A refusal delays the expiry.
                require(-left_s <= error_s, "expiry", f"{key} is still there after {-left_s:.0f} s more")

    def reported_conflict(self, instance):
        """Record that the instance reports that `latest` does not mean its timeline.

        A sibling timeline that has written nothing is not a rival: it has the same rows, so replacing the
        directory with it loses nothing.
        """
        directory, latest = self.directories[instance.name], self.bucket.latest()
        is_sibling = not latest.refusal and instance.timeline not in latest.lineage
        if not (is_sibling and latest.rows <= directory.rows):
            directory.reported_rival = True

    def protected(self, instance):
        """Record that the store has reported the instance's rows as protected."""
        directory = self.directories[instance.name]
        discarded = self._undone | self._retired.get(instance.timeline, set())
        self._promises[instance.timeline] |= directory.rows - discarded
        if not self.excuse:
            # Without a conflict, the directory is current again, so its flags are reset.
            self.directories[instance.name] = Directory(directory.timeline, directory.rows)

    def refused(self, instance, error):
        """Require that a failed call has a reason: an excuse, or a link that is down or slow."""
        require(self.excuse or not instance.link.is_healthy, "refused", f"{instance.name}: {error}")

    # --- an operator ---------------------------------------------------------------------------------

    def ran_retire_command(self, command, before):
        """Require that the command lost only what it announced. `before` is the bucket before it ran."""
        written = set(self._written)
        reachable_before = written - _unreachable(before, written)
        lost = _unreachable(self.bucket, reachable_before)
        if lost:
            on_discarded_timelines = {row for row in lost if self._written[row] in command.discarded}
            # A timeline whose log has expired lives on only in its descendants, whose writes include its own.
            inherited = before.end_of(command.discarded[-1]).rows
            of_expired_timelines = {row for row in lost & inherited if not before.has_log(self._written[row])}
            announced = (on_discarded_timelines | of_expired_timelines) - before.end_of(command.kept).rows
            unannounced = lost - announced
            require(not unannounced, "unannounced", f"{command} has also lost {sorted(unannounced)}")
            for promised in self._promises.values():
                promised.difference_update(of_expired_timelines)

    def retired(self, timeline):
        """Record a retirement, which ends the promises that were made on that timeline."""
        self._promises.pop(timeline, None)
        self._retired.setdefault(timeline, set(self._written))
        self._undone -= self.bucket.latest().rows  # the operator may have chosen the side that has them
        for directory in self.directories.values():
            directory.reported_rival = False

    def restored(self, name, rows):
        """Record that an operator has restored these rows on the named machine, and so undone the others."""
        self._undone |= self.bucket.latest().rows - rows
        # The time between the target of the restore and the restore does not count for expiry.
        self._extended |= rows
        self.directories[name] = Directory(rows=set(rows))
        for promised in self._promises.values():
            promised.intersection_update(rows)

    def rolled_back(self, name, directory):
        """Record that a machine is back at a disk image, which its later runs have overtaken.

        A rollback is not an excuse, and ends no promise.
        """
        self.directories[name] = replace(directory, rows=set(directory.rows), is_overtaken=True)

    def moved(self, bucket):
        """Record the move to an empty repository, which has promised nothing yet."""
        self.bucket = bucket
        self._promises.clear()

    def _now_s(self):
        return self.bucket.clock.wall_ns() / 1e9


def _unreachable(bucket, rows):
    """Return those of the rows that `latest` lacks, whichever commands of its remedy an operator runs."""
    latest = bucket.latest()
    rows = rows - latest.rows
    for command in latest.choices:
        if not rows:
            break
        trial = bucket.copy()
        trial.retire(command.named)
        require(trial.objects != bucket.objects, "remedy", f"it changes nothing: {latest.refusal}")
        rows = _unreachable(trial, rows)
    return rows
