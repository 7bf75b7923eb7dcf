"""The scenario of `scripts/campaign sim-protection --lasting`: damage to a repository that stays.

Each round adds one fault, lets verifications and the leader's jobs run into it, and lets days pass. After
each of these steps, `Properties` (properties.py) checks that what the repository lists as restorable really
restores. The cluster must also return to the verdict SAFE.

A *site* is one repository with its `Properties`. Half of the seeds copy the primary site to a second one in
each round, which has its own damage and is checked in the same way.
"""

import asyncio
import contextlib
import posixpath
from dataclasses import replace
from functools import partial
from unittest import mock

from neumann.backends.s3 import _MultipartUpload
from neumann.backup import manage, verify
from neumann.backup.copy import copy
from neumann.backup.expire import expire, fits
from neumann.backup.files.backup_records import files_among
from neumann.backup.files.repository import RepositoryFiles
from neumann.backup.restorable.losses import read_losses
from neumann.backup.restore.automatic_restore import restore_latest
from neumann.backup.retention.policy import Keep
from neumann.errors import DiskFull, NeumannError, RefusedByState
from neumann.format import names
from neumann.storage.wal.segment_file import SEAL_BYTES_MAX, seal_frame
from tests.campaigns.protection.partial_copies import PartialCopies
from tests.campaigns.protection.properties import Damage, Properties
from tests.campaigns.protection.scenario import Scenario
from tests.campaigns.protection.world import DAY_S, Unversioned
from tests.sim.disk import SimDisk

FAULTS = (
    "flipped_bit",
    "bad_sector",
    "zeroed_seal",
    "lost_end",
    "full_disk",
    "wrong_reads",
    "pause",
    "two_corrupt_files",
    "lost_log",
    "partial_copies",
)
"""Each is the name of a method of `Lasting`."""
_FAILED_REPAIRS = 3
"""How often the upload that would repair the second of two corrupt files fails."""
_JOBS_S = 7.0
"""Enough for a backup, its check and an expiry."""


class Rotting(Unversioned):
    """A backend whose files can rot unnoticed.

    As a bucket, it uploads with the product's code for S3, which decides what a failed read-back leaves.
    """

    def upload(self, key):
        return super().upload(key) if self.capabilities.directories else _MultipartUpload(self, key, 1 << 30)


class Lasting(Scenario):
    """Runs one seed. Booting, remedies and the wait for SAFE come from `Scenario` (scenario.py)."""

    def __init__(self, loop, seed, key_file, faults):
        super().__init__(loop, seed, key_file, faults or FAULTS)
        world = self.world
        self.writes = []
        """(index, time of the request, time of the response) for each acknowledged write."""
        self.primary = Properties(world, world.location, self.writes)
        self.second = Properties(world, world.new_repository(), self.writes)
        self.has_copies = seed % 4 < 2

        world.backend_type = Rotting
        retention = {"keep_snapshot_days": 2, "keep_full_days": 3, "keep_weekly_days": 14}
        world.backup = replace(world.backup, backup_every=DAY_S, backup_log_bytes=0, **retention)
        for host in world.hosts:
            host.config = replace(host.config, backup=world.backup)

    async def run(self):
        real_verify = verify.verify

        def observed_verify(repository, scope, **options):
            """Tell the site about each recorded verification, whether the leader or an operator runs it."""
            report = real_verify(repository, scope, **options)
            if scope.record and not report.not_recorded:
                site = self.second if repository.location == self.second.location else self.primary
                site.note_check(scope, report)
            return report

        with mock.patch.object(verify, "verify", observed_verify), mock.patch.object(verify, "sleep"):
            # Build up some days of backups and log.
            await self._boot()
            await self.until_safe()
            await self._write(40)  # a table file that outlasts the compaction of the small ones
            for _ in range(self.random.randint(2, 5)):
                await self._work_and_wait(days=self.random.choice((1, 2)))
            if self.has_copies:
                assert self._copy().ok

            for _ in range(self.random.randint(2, 3)):
                await self._round(self.random.choice(self.faults))

            await self.recover()
            self.primary.check_listing()

    async def _round(self, fault):
        """Inject one fault, and check the repository before, while and after the cluster deals with it."""
        self.world.note(fault)
        await getattr(self, fault)()
        self.note_damage()
        self.primary.check_latest()

        with self.primary.losing_nothing():
            if self.random.random() < 0.7:
                self._verify(self.primary, is_full=self.random.random() < 0.3)
                self.primary.check_listing()
            if self.has_copies:
                await self._damage_and_copy()
            await self._work_and_wait(days=1)

        self.world.storage.garbled.clear()
        with self.primary.losing_nothing():
            await self.until_safe()
        self.world.storage.capacity_bytes = None  # the fault ends with its round
        self.primary.check_listing()

    async def _damage_and_copy(self):
        """Damage the second site, and copy the primary one to it, which still has this round's fault."""
        site = self.second
        await self.random.choice((self.flipped_bit, self.bad_sector, self.wrong_reads))(site)

        with site.losing_nothing():
            if self.random.random() < 0.7:
                self._verify(site, is_full=self.random.random() < 0.3)
            fits(self._copy)  # a full source has no space for the record of the copy

        site.storage.garbled.clear()
        site.check_latest()
        site.check_listing()

    async def _boot(self):
        await asyncio.gather(*(host.boot() for host in self.world.hosts))

    async def _stop(self):
        await asyncio.gather(*(host.stop() for host in self.world.hosts))

    async def _write(self, count):
        """Attempt `count` writes, and record those that are acknowledged."""
        world = self.world
        for _ in range(count):
            start_ns = world.clock.wall_ns()
            before = len(world.acknowledged)
            await world.write()
            for _, index in world.acknowledged[before:]:
                self.writes.append((index, start_ns, world.clock.wall_ns()))
            await asyncio.sleep(0.01)

    async def _work_and_wait(self, days):
        """Write a few rows, skip some days, and give the leader time for the jobs that are then due."""
        await self._write(self.random.randint(1, 4))
        self.suspend(days)
        await asyncio.sleep(_JOBS_S)

    # --- the operator ------------------------------------------------------------------------------

    def _operator(self, site):
        """Return (Env, repository) for an operator's command, which meets the same faults as the cluster."""
        world = self.world
        env = world.file_env(SimDisk())
        return env, RepositoryFiles(env.backends, site.location, self.random.randbytes(8), world.key_file)

    def _repository(self, site):
        _, repository = self._operator(site)
        return repository

    def _verify(self, site, *, is_full):
        """Verify the whole repository of the site, or one random backup."""
        env, repository = self._operator(site)
        one_backup = verify.ONE_BACKUP._replace(backup=self.random.choice(repository.backups()).id)
        scope = verify.FULL._replace(cluster=False) if is_full else one_backup
        problems = verify.verify(repository, scope, env=env).problems
        self.world.note("checked", *(problem.message for problem in problems))
        self.note_damage()

    def check_repository(self):
        self._verify(self.primary, is_full=True)

    def _copy(self):
        source = self._repository(self.primary)
        target = self._repository(self.second)
        result = copy(source, target, self.world.clock.wall_ns)
        self.world.note("copied", *(problem.message for problem in result.problems))
        return result

    async def follow_remedy(self, status):
        """Follow the remedy for a full repository too: delete backups, or else enlarge the disk."""
        if self.world.storage.capacity_bytes is not None and "backup-delete" in status.remedy:
            self.world.note("remedy", status.remedy)
            if self._free_space():
                self.world.note("space freed")
            else:
                assert "enlarge" in status.remedy
                self.world.note("disk enlarged")
                self.world.storage.capacity_bytes = None
            await asyncio.sleep(_JOBS_S)
        await super().follow_remedy(status)

    def _free_space(self):
        """Run the commands of the remedy, and return whether they deleted a backup that no window needs."""
        world = self.world
        repository = self._repository(self.primary)
        before = len(repository.backups())

        run_expiry = partial(expire, repository, Keep.of(world.backup), world.clock.wall_ns)
        try:
            run_expiry(confirm=True)
        except DiskFull:
            # Even on a full disk, expiry must have removed the complete backups that it wanted to remove.
            dry_run = run_expiry(confirm=False)
            still_to_expire = {*dry_run.deleted, *dry_run.marked, *dry_run.waiting}
            complete = [f"snapshots/{backup.id}" for backup in repository.backups() if backup.is_complete]
            assert still_to_expire.isdisjoint(complete)

        for backup in reversed(repository.backups()[1:]):
            with contextlib.suppress(RefusedByState):  # a window needs it
                manage.delete(repository, backup.id, world.clock.wall_ns())
        return len(repository.backups()) < before

    # --- faults ------------------------------------------------------------------------------------

    def _intact_key(self, site, suffixes=(".table", ".table", ".table", ".wal", "manifest")):
        """Return the key of a random undamaged file with a random one of the suffixes, or "" if none."""
        suffix = self.random.choice(suffixes)
        keys = [key for key in sorted(site.storage.objects) if key.endswith(suffix)]
        key = self.random.choice([key for key in keys if not site.is_damaged(key)] or [""])
        self.world.note("file chosen", site.location, key)
        return key

    async def flipped_bit(self, site=None):
        site = site or self.primary
        if key := self._intact_key(site):
            self._flip(site, key)

    def _flip(self, site, key):
        original = site.storage.objects[key]
        site.storage.corrupt(key, self.random.randrange(len(original)))
        site.damage.append(Damage(site.storage.objects[key], original))

    async def bad_sector(self, site=None):
        site = site or self.primary
        if not self.world.capabilities.directories:  # a bucket has no sectors
            await self.flipped_bit(site)
        elif key := self._intact_key(site):
            stored = site.storage.objects[key]
            site.storage.bad_sectors.append((stored, self.random.randrange(len(stored))))
            site.damage.append(Damage(stored, bytes(bytearray(stored))))

    async def zeroed_seal(self):
        """The last segment keeps its size but ends in zeros, like one that is still open."""
        site, objects = self.primary, self.world.storage.objects
        await self._write(3)
        leader = self.world.leader()
        await leader.process.call(leader.node.archive_flush())
        await self._stop()
        self.check_repository()

        key = max(key for key in objects if key.endswith(".wal"))
        original = objects[key]
        seal = seal_frame(original[-SEAL_BYTES_MAX:])  # None if the file is encrypted
        count = seal.header.frame_bytes if seal else len(original) // 2
        objects[key] = original[:-count] + bytes(count)
        site.damage.append(Damage(objects[key], original))

        if self.random.random() < 0.5:  # Without the later parts, no gap shows the damage.
            for part in [key for key in objects if key.endswith(".part")]:
                del objects[part]
        site.check_latest()
        await self._boot()

    async def wrong_reads(self, site=None):
        """Reads of a table file return wrong bytes, throughout a verification and the next backup or copy."""
        site = site or self.primary
        if key := self._intact_key(site, [".table"]):
            site.storage.garbled.update(site.storage.links(key))

    async def lost_end(self):
        """As after an interrupted rsync, the newest log is missing, and perhaps part of the last backup."""
        objects = self.world.storage.objects
        await self._write(3)
        await self._stop()
        self.check_repository()

        log = sorted(key for key in objects if key.endswith((".wal", ".part")))
        lost = log[-self.random.randint(1, 4) :]
        if self.random.random() < 0.5:
            newest, *older = self._repository(self.primary).backups()
            unshared_tables = tuple(newest.tables.difference(*(backup.tables for backup in older)))
            lost += [key for key in objects if key.endswith(unshared_tables)]

        for key in lost:
            self.world.note("object deleted", key)
            del objects[key]
        self.primary.check_latest()
        await self._boot()

    async def two_corrupt_files(self):
        """The newest backup has two corrupt files, and the next backups fail to replace the second."""
        site = self.primary
        for _ in range(3):  # a compaction may have left only one
            if len(keys := self._intact_files_of_newest_backup()) >= 2:
                break
            await self._work_and_wait(days=1)
        else:
            return

        backup = self._repository(site).backups()[0]
        first, second = self.random.sample(keys, 2)
        self._flip(site, first)
        self._flip(site, second)
        for key in site.storage.links(second):
            site.storage.fail("put", key, times=_FAILED_REPAIRS)
        self._verify(site, is_full=True)

        # Wait until the leader has repaired the first file.
        deadline_s = self.world.loop.time() + _JOBS_S
        while site.is_damaged(first) and self.world.loop.time() < deadline_s:
            await self.status()  # A status request can make the leader probe the repository.
            await asyncio.sleep(0.1)

        # The backup must still count as lost while its second file is corrupt.
        if site.is_damaged(second) and not site.is_damaged(first):
            self.world.note("one of two files repaired")
            assert backup.id in read_losses(self._repository(site)).backups, "the status calls it intact"
        site.check_listing()

    def _intact_files_of_newest_backup(self):
        site = self.primary
        repository = self._repository(site)
        keys_by_path = {
            key.removeprefix("encrypted/"): key for key in site.storage.objects if not site.is_damaged(key)
        }
        paths = files_among(repository, repository.backups()[0], keys_by_path)
        return sorted(keys_by_path[path] for path in paths)

    async def lost_log(self):
        """A copy was interrupted before the log of the newest timeline, which has writes after its backup."""
        objects = self.world.storage.objects
        await self.pause()
        await self._work_and_wait(days=1)
        await self.until_safe()
        await self._write(3)

        timeline = self.world.leader().node.replica.manifest.history.timeline
        await self._stop()

        for key in sorted(objects):
            name = posixpath.basename(key)
            timeline_and_index = names.parse_segment(name) or names.parse_part(name)
            if timeline_and_index and timeline_and_index[0] == timeline:
                self.world.note("object deleted", key)
                del objects[key]

        last_index, _, _ = self.writes[-1]
        self.primary.check_latest(protected_index=last_index)
        await self._boot()

    async def partial_copies(self):
        """Run once more, and then start from copies of the repository that have only some of its files."""
        site = self.primary
        earlier = site.undamaged_objects()
        await self.pause()
        await self._work_and_wait(days=1)
        await self.until_safe()
        await self._write(3)
        await self._stop()

        protected = [index for index, _, _ in self.writes]
        PartialCopies(self.world, earlier, site.undamaged_objects(), protected).check()
        await self._boot()

    async def full_disk(self):
        self.world.storage.capacity_bytes = self.world.storage.used_bytes()

    async def pause(self):
        """The next run begins days later, without a volume. If `latest` is refused, the volume is used."""
        world = self.world
        disk = SimDisk()
        await self._stop()
        self.suspend(self.random.choice((1, 3)))

        try:
            restore_latest(world.file_env(disk), world.hosts[0].config)
        except NeumannError:
            assert self.primary.damage, "`latest` is refused although no file is damaged"
        else:
            for host in world.hosts:
                host.replace_disk()
            world.hosts[0].disk = disk

        await self._boot()
        await self.until_safe()
