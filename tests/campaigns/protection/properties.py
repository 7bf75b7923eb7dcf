"""What a damaged repository promises, checked on copies of it while the damage is still there."""

import contextlib
import posixpath
from dataclasses import dataclass

from neumann.backup import verify
from neumann.backup.archive.targets import LATEST, parse_target
from neumann.backup.files.extent import EXTENT
from neumann.backup.files.repository import LOG, RepositoryFiles
from neumann.backup.listing import list_repository
from neumann.backup.retention.policy import DAY_NS, Keep
from neumann.errors import NeumannError
from neumann.format import names
from neumann.format.times import time_text
from tests.campaigns.protection.world import restore_target
from tests.sim.disk import SimDisk
from tests.support.memory_backend import Storage

_SAMPLES = 2


@dataclass
class Damage:
    """`stored` is the damaged object, which its hard links share, and `original` an intact copy of it."""

    stored: bytes
    original: bytes
    is_recorded: bool = False


class Properties:
    """`writes` has the index of each acknowledged write, with the times of its request and its response."""

    def __init__(self, world, location, writes):
        self.world, self.location, self.storage = world, location, world.storages[location]
        self.damage: list[Damage] = []
        self.writes: list[tuple[int, int, int]] = writes

    def note_check(self, scope, report):
        """Damage counts as recorded once a check has read everything, or has named one of its paths."""
        messages = " ".join(error.message for error in (*report.problems, *report.failures))
        objects = self.storage.objects
        named = [data for key, data in objects.items() if key.removeprefix("encrypted/") in messages]
        for damage in self.damage:
            damage.is_recorded |= bool(scope.tables) or any(data is damage.stored for data in named)

    def is_damaged(self, key):
        return any(self.storage.objects.get(key) is damage.stored for damage in self.damage)

    def check_listing(self):
        """Every verified backup, and random times in every window, restore exactly. Damage that no check
        has recorded is undone first, so it excuses nothing else."""
        world, hidden = self.world, self._hidden()
        env, repository = self._copy(hidden)
        report = verify.verify(repository, verify.QUICK, env=env)
        listing = list_repository(repository, Keep(), world.clock.wall_ns(), report)
        if bad := {one.id for one in listing.backups if one.complete and one.problem}:
            assert listing.problems or listing.known_losses, f"{sorted(bad)} are bad, and nothing is reported"
        for backup in (one for one in listing.backups if one.verified):
            cut = self._must_restore("listed as verified", hidden, parse_target(backup=backup.id))
            assert cut.index == backup.index
            world.counts["backups restored"] += 1
        for window in sorted({window for timeline in listing.timelines for window in timeline.windows}):
            first_ns, last_ns = window.first_time_ns or self.writes[0][1], window.last_time_ns
            if first_ns > last_ns:
                continue
            busy = [end_ns for _, _, end_ns in self.writes if first_ns <= end_ns <= last_ns]
            for time_ns in (world.random.randint(first_ns, last_ns), world.random.choice(busy or [last_ns])):
                target = parse_target(time_text(time_ns))
                cut = self._must_restore(f"listed in the window {window}", hidden, target, window.timeline)
                for index, start_ns, end_ns in self.writes:
                    assert index <= cut.index or end_ns >= time_ns, f"{target.text} lacks entry {index}"
                    assert index > cut.index or start_ns <= time_ns, f"{target.text} has entry {index}"
                world.counts["times restored"] += 1

    def check_latest(self, protected_index=0):
        """`latest` is refused, or reaches as far as the records and backups show that its timeline went."""
        if (cut := self._try_restore(LATEST)) is None:
            self.world.counts["latest refused"] += 1
            return
        _, repository = self._copy()
        manifests = filter(None, (backup.manifest for backup in repository.backups()))
        known = [one.point.index for one in manifests if one.history == cut.history]
        segments = repository.read_cache(LOG, EXTENT).get(str(cut.history.timeline), ())
        known.append(protected_index)
        known += [names.parse_segment(name)[1] for name in segments]
        assert cut.index >= max(known, default=0), f"latest stops at {cut.index}, before {max(known)}"

    @contextlib.contextmanager
    def losing_nothing(self):
        """The commands and jobs in this block keep an intact copy of each table file that a backup needs,
        and keep restorable what retention promises."""
        world, hidden, tables = self.world, self._hidden(), self._intact_tables()
        sample = world.random.sample(self.writes, min(_SAMPLES, len(self.writes)))
        targets = [(parse_target(until_index=index), start_ns) for index, start_ns, _ in sample]
        restorable = [(target, time_ns) for target, time_ns in targets if self._try_restore(target)]
        yield
        needed = {name for backup in self._copy()[1].backups() for name in backup.tables}
        removed = (tables & needed) - self._intact_tables()
        assert not removed, f"the last good copy was removed: {sorted(removed)}"
        for target, time_ns in restorable:
            if time_ns > world.clock.wall_ns() - world.backup.keep_full_days * DAY_NS:
                self._must_restore("kept by retention", hidden, target)

    def undamaged_objects(self):
        """The stored objects, with the original in place of each corrupt one."""
        return self._objects(self.damage)

    def _objects(self, undone):
        originals = {id(damage.stored): damage.original for damage in undone}
        return {key: originals.get(id(data), data) for key, data in self.storage.objects.items()}

    def _hidden(self):
        return [damage for damage in self.damage if not damage.is_recorded]

    def _intact_tables(self):
        keys = [key for key in self.storage.objects if key.endswith(".table")]
        return {posixpath.basename(key) for key in keys if not self.is_damaged(key)}

    def _copy(self, undone=()):
        """(Env, repository) of the stored bytes, without the `undone` damage."""
        world = self.world
        storage = Storage(self._objects(undone), bad_sectors=self.storage.bad_sectors)
        env = world.file_env(SimDisk(), {self.location: storage})
        return env, RepositoryFiles(env.backends, self.location, b"judge", world.key_file)

    def _restore(self, undone, target, timeline=""):
        cut, keys = restore_target(*self._copy(undone), target, timeline)
        assert not (wrong := self.world.wrong_rows(cut.index, keys)), f"{target.text} has wrong rows {wrong}"
        return cut

    def _try_restore(self, target):
        try:
            return self._restore((), target)
        except (NeumannError, OSError):
            return None

    def _must_restore(self, promise, undone, target, timeline=""):
        try:
            return self._restore(undone, target, timeline)
        except (NeumannError, OSError) as error:
            raise AssertionError(f"{promise}, but {target.text} does not restore: {error}") from error
