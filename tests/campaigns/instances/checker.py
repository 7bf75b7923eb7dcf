"""The rule, judged only from what the application was told and from the rows that restores give.

1. Once `wait_protected`, `close` or the upload before an exit has returned, or the verdict is SAFE, a restore
   of `latest` has those writes, or is refused with a remedy that can keep them. Only an operator discards
   them.
2. An application that runs one instance at a time is not refused, unless it starts on a directory that has
   diverged. That conflict is reported at once, and neither side is discarded.
3. A printed `timeline-retire` command, alone or after another one, loses only the writes that it said it
   would discard. Otherwise it is refused, and changes nothing.

Every write has a key of its own, so a state is a set of keys.
"""

from collections import defaultdict
from dataclasses import dataclass, field, replace

EXPIRY_SLACK_S = 2.0


class Violation(AssertionError):
    """`rule` names the broken part of the rule."""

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


class Checker:
    """The scenario reports each event. While `excuse` is empty, nothing may be refused."""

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
        self._expires_s = {}
        self._extended = set()
        self._skews_s = {0}

    @property
    def promised(self):
        return set().union(*self._promises.values())

    # --- the repository ------------------------------------------------------------------------------

    def check(self):
        """Judge the repository as it is now."""
        latest = self.bucket.latest()
        lost = _unreachable(self.bucket, self.promised)
        require(
            not lost, "lost", f"{sorted(lost)} were protected; latest: {latest.refusal or latest.timeline}"
        )
        if not latest.refusal and not self.running:
            self.excuse = ""
        if not self.excuse:
            is_new = not self.promised and not latest.choices
            require(is_new or not latest.refusal, "refused", f"latest: {latest.refusal}")

    def _allow_conflict(self, excuse):
        self.excuse = self.excuse or excuse
        for name in self.running:
            self.directories[name].was_in_conflict = True

    # --- an instance ---------------------------------------------------------------------------------

    def starts(self, instance, skew_s):
        own = self.directories[instance.name]
        excuse = "overlap" if self.running else self.excuse or self._divergence(own, instance.link)
        self.running.add(instance.name)
        self._skews_s.add(skew_s)
        if excuse:
            self._allow_conflict(excuse)
        for directory in self.directories.values():
            if directory is not own or len(self.running) > 1:
                directory.is_overtaken = True

    def uploads_late(self):
        """A killed instance acts once more, after others have started."""
        self._allow_conflict("overlap")
        for directory in self.directories.values():
            directory.is_overtaken = True

    def _divergence(self, directory, link):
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
        """Returns whether the instance lacks protected rows, which it then has to report."""
        directory = self.directories[instance.name]
        if directory.timeline not in self._retired:
            dropped = directory.rows - rows - self._undone
            require(not dropped, "discarded", f"{instance.name} no longer has {sorted(dropped)}")
            is_kept = instance.timeline == directory.timeline
            require(is_kept or not directory.reported_rival, "replaced", f"{instance.name} had seen a rival")
        missing = self.promised - rows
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
        error_s = max(self._skews_s) - min(self._skews_s) + EXPIRY_SLACK_S
        for key in sorted(self.directories[instance.name].rows & self._expires_s.keys()):
            left_s = self._expires_s[key] - self._now_s()
            if key not in tokens:
                require(left_s <= error_s, "expiry", f"{key} is gone {left_s:.0f} s early")
            elif key not in self._extended:
                require(-left_s <= error_s, "expiry", f"{key} is still there after {-left_s:.0f} s more")

    def reported_conflict(self, instance):
        """The instance reports that `latest` does not mean its timeline. A sibling that has written nothing
        is no rival: it has the same rows, so replacing the directory with it loses nothing."""
        directory, latest = self.directories[instance.name], self.bucket.latest()
        is_sibling = not latest.refusal and instance.timeline not in latest.lineage
        if not (is_sibling and latest.rows <= directory.rows):
            directory.reported_rival = True

    def protected(self, instance):
        directory = self.directories[instance.name]
        discarded = self._undone | self._retired.get(instance.timeline, set())
        self._promises[instance.timeline] |= directory.rows - discarded
        if not self.excuse:
            self.directories[instance.name] = Directory(directory.timeline, directory.rows)

    def refused(self, instance, error):
        require(self.excuse or not instance.link.is_healthy, "refused", f"{instance.name}: {error}")

    # --- an operator ---------------------------------------------------------------------------------

    def pasted(self, printed, before):
        """`before` is a copy of the bucket from before the command."""
        written = set(self._written)
        lost = _unreachable(self.bucket, written - _unreachable(before, written))
        if lost:
            announced = {row for row in lost if self._written[row] in printed.discarded}
            silent = lost - (announced - before.end_of(printed.kept).rows)
            require(not silent, "unannounced", f"{printed} has also lost {sorted(silent)}")

    def retired(self, timeline):
        self._promises.pop(timeline, None)
        self._retired.setdefault(timeline, set(self._written))
        self._undone -= self.bucket.latest().rows  # the operator may have chosen the side that has them
        for directory in self.directories.values():
            directory.reported_rival = False

    def restored(self, name, rows):
        """The time between the target of an operator's restore and the restore does not count for expiry."""
        self._undone |= self.bucket.latest().rows - rows
        self._extended |= rows
        self.directories[name] = Directory(rows=set(rows))
        for promised in self._promises.values():
            promised.intersection_update(rows)

    def rolled_back(self, name, directory):
        """A rollback is no excuse, and ends no promise. The machine's later runs have overtaken the image."""
        self.directories[name] = replace(directory, rows=set(directory.rows), is_overtaken=True)

    def moved(self, bucket):
        self.bucket = bucket
        self._promises.clear()

    def _now_s(self):
        return self.bucket.clock.wall_ns() / 1e9


def _unreachable(bucket, rows):
    """Those of the rows that `latest` lacks, whichever choice of its remedy an operator takes."""
    latest = bucket.latest()
    rows = rows - latest.rows
    for printed in latest.choices:
        if not rows:
            break
        trial = bucket.copy()
        trial.retire(printed.named)
        require(trial.objects != bucket.objects, "remedy", f"it changes nothing: {latest.refusal}")
        rows = _unreachable(trial, rows)
    return rows
