"""A corrupt shared table file counts for every backup that has it, and the next backup repairs them all.

Backups share unchanged table files: as hard links in a directory, or in tables/ of an object store. A check
marks a corrupt file, and records its backups as losses, which `read_losses` returns.

The fixture `backups` has a real store. `months` has simulated days, and its `same_rows(id)` is a new snapshot
with the table files of an earlier one. `in_memory` copies a repository to a simulated object store. Its
`storage.corrupt` changes an object, while `storage.garbled` lists intact objects that are read wrongly.
"""

import errno
import os
import random
import shutil
from pathlib import Path

import pytest

import neumann.sync
from neumann import Put, Repository
from neumann.backends.router import Backends
from neumann.backup import damage, upload
from neumann.backup.copy import copy
from neumann.backup.expire import expire
from neumann.backup.files.check_records import READ, Check, read_checks, write_check
from neumann.backup.files.header_cache import remember_log
from neumann.backup.files.repository import RepositoryFiles
from neumann.backup.restorable.losses import read_losses
from neumann.backup.retention.policy import Keep
from neumann.backup.tables import copy_table
from neumann.backup.verify import CHECKSUMS, FULL, ONE_BACKUP, verify
from neumann.env.disk import RealDisk
from neumann.env.files import read_file
from neumann.errors import Corrupt, Unavailable
from neumann.node.protection.log_files import read_seal
from tests.campaigns.protection.scenario import new_key_file
from tests.support.bits import flip
from tests.support.histories import T0
from tests.support.memory_backend import FILE_SYSTEM, OBJECT_STORE
from tests.support.months import DAY, Months, in_memory
from tests.support.repositories import created

pytestmark = pytest.mark.integration


MIDDLE_OF_SHARED = 100_000  # an offset within the shared table file, which has 300 rows of 1000 bytes


class Backups:
    """An open store with three verified backups in a directory. They share one large table file."""

    def __init__(self, root, key_file, db):
        self.root = root
        self.db = db
        self.repository = Repository(root / "repo", encryption_key_file=key_file)
        self._key_file = key_file
        self.put_rows("k", 300)
        self.ids = [self.take().id for _ in range(3)]
        assert all(self.verify_backup(backup_id).ok for backup_id in self.ids)
        self.shared = max((root / "repo").rglob("*.table"), key=os.path.getsize)

    def put_rows(self, prefix, count):
        self.db.batch([Put("t", f"{prefix}{n}", random.randbytes(1000)) for n in range(count)])

    def take(self):
        """Change one row, and take a backup."""
        self.db.put("t", "last", random.random())
        return self.db.backup(self.repository.location, encryption_key_file=self._key_file)

    def files(self):
        return RepositoryFiles(
            Backends(RealDisk()), self.repository.location, os.urandom(8), self._key_file or ""
        )

    def verify_backup(self, backup):
        return verify(self.files(), ONE_BACKUP._replace(backup=backup))

    def verified_ids(self):
        """Return the ids of the backups that the listing shows as verified and without a problem."""
        return {
            backup.id for backup in self.repository.list().backups if backup.verified and not backup.problem
        }

    def all_restore(self):
        """Return whether each of the first three backups restores the 300 rows and the row "last"."""
        return all(
            self.repository.restore(self.root / backup_id, until_name=backup_id).rows == 301
            for backup_id in self.ids
        )


@pytest.fixture(params=["plain", "encrypted"])
def backups(request, tmp_path):
    created(tmp_path / "repo")
    with neumann.sync.open(tmp_path / "data") as db:
        yield Backups(tmp_path, new_key_file(tmp_path) if request.param == "encrypted" else None, db)


@pytest.fixture
def bad_sectors(monkeypatch):
    """Maps an inode to the offset at which reads fail with EIO. A real one would need a block device."""
    sectors = {}
    real = os.pread

    def pread(descriptor, length, offset):
        if sectors.get(os.fstat(descriptor).st_ino, -1) in range(offset, offset + length):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return real(descriptor, length, offset)

    monkeypatch.setattr(os, "pread", pread)
    monkeypatch.setattr("neumann.backup.verify._RECHECK_S", 0.0)
    return sectors


@pytest.fixture
def months(tmp_path):
    """A repository with three daily backups, each with its own table file."""
    months = Months(tmp_path)
    months.pass_days(3)
    return months


def share_newest_table(months, repository):
    """Add a backup that has the table file of the newest one. Returns the name of that file."""
    newest = repository.find("latest")
    upload.create(repository, months.same_rows(newest.id), T0)
    return min(newest.tables)


@pytest.mark.parametrize("offset", [0, MIDDLE_OF_SHARED])
def test_one_check_fails_all_backups_and_one_backup_repairs_them(backups, offset):
    flip(backups.shared, offset)
    damaged = backups.shared.read_bytes()

    assert not backups.verify_backup(backups.ids[1]).ok
    assert backups.verified_ids() == set()
    assert backups.shared.read_bytes() == damaged
    assert not any(timeline.windows for timeline in backups.repository.list().timelines)

    # The next backup uploads the file once, and links it into all four backups.
    taken = backups.take()
    assert set(taken.repaired) == backups.verified_ids() == set(backups.ids)
    assert taken.moved_bytes < 1.1 * len(damaged)
    assert backups.shared.stat().st_nlink == 4
    assert backups.all_restore()
    assert backups.take().moved_bytes < 10_000


def test_a_backup_stays_corrupt_until_all_its_files_are_repaired(backups):
    backup = backups.ids[-1]
    directory = next(backups.root.glob(f"repo/**/snapshots/{backup}"))
    small = min(directory.glob("*.table"), key=os.path.getsize)
    for path in (backups.shared, small):
        flip(path, 20)
    assert not backups.verify_backup(backup).ok

    # Flipping the bit again repairs the shared file, but the small one stays corrupt.
    flip(backups.shared, 20)
    assert backups.verify_backup(backups.ids[0]).ok
    assert backups.ids[0] in backups.verified_ids()
    assert backup not in backups.verified_ids()
    assert backup in read_losses(backups.files()).backups  # the status relies on this record

    assert backup in backups.take().repaired
    assert backups.all_restore()


def test_a_backup_repairs_damage_that_it_finds_itself(backups):
    os.truncate(backups.shared, 1000)
    assert set(backups.take().repaired) == set(backups.ids)
    assert backups.all_restore()


@pytest.mark.release
def test_an_older_snapshot_repairs_a_file_that_was_compacted_away(backups):
    # Overwrite the rows until compaction has replaced the shared file in the store.
    while (backups.shared.parents[1] / backups.take().id / backups.shared.name).exists():
        backups.put_rows("k", 600)

    flip(backups.shared, MIDDLE_OF_SHARED)
    assert not backups.verify_backup(backups.ids[0]).ok
    assert set(backups.take().repaired) >= set(backups.ids)
    assert backups.all_restore()


def test_a_bad_sector_is_corruption_until_a_check_can_read_it(backups, bad_sectors):
    bad_sectors[backups.shared.stat().st_ino] = MIDDLE_OF_SHARED
    [problem] = backups.verify_backup(backups.ids[0]).problems
    assert isinstance(problem, Corrupt)
    assert problem.detail["path"].endswith(backups.shared.name)
    assert backups.verified_ids() == set()

    bad_sectors.clear()
    assert backups.verify_backup(backups.ids[2]).ok
    assert backups.verified_ids() == set(backups.ids)
    assert backups.take().moved_bytes < 10_000


def test_a_file_system_that_fails_is_not_corruption(months, bad_sectors):
    files = months.repository().files
    bad_sectors.update({path.stat().st_ino: 0 for path in months.path.rglob("*")})
    with pytest.raises(OSError, match="Input/output"):
        read_file(files, str(next(months.path.rglob("*.table"))))


def test_a_bad_sector_in_a_data_directory_stays_an_io_error(months, bad_sectors):
    table = next(Path(months.cluster.paths.snapshots).rglob("*.table"))
    bad_sectors[table.stat().st_ino] = 0
    with pytest.raises(OSError, match="Input/output"):
        read_file(months.repository().files, str(table))


@pytest.mark.parametrize("kind", ["table", "manifest", "segment"])
def test_latest_survives_a_bad_sector_and_a_check_records_it(months, bad_sectors, kind):
    newest, before, _ = months.repository().backups()
    path = {
        "table": Path(newest.published.path, min(newest.tables - before.tables)),
        "manifest": Path(newest.published.path, "manifest"),
        "segment": sorted(months.path.glob("wal/*.wal"))[1],
    }[kind]
    bad_sectors[path.stat().st_ino] = path.stat().st_size - 1

    repository = Repository(months.path)
    assert repository.restore(months.root / "new", until="latest").rows == 4
    assert any(str(path) in problem.message for problem in repository.verify().problems)
    assert repository.list().backups
    assert read_losses(months.repository()).known
    assert path.exists()


def test_a_lost_segment_with_a_cached_header_does_not_fail_the_listing(months):
    remember_log(months.repository())
    flip(sorted(months.path.glob("wal/*.wal"))[1], 20)
    assert not Repository(months.path).verify().ok
    assert Repository(months.path).list().known_losses


def test_a_repair_does_not_settle_another_failure(months):
    storage, repository = in_memory(months)
    newest = repository.find("latest")
    timeline = str(newest.manifest.history.timeline)
    write_check(repository, Check(newest.id, READ, T0 + 9 * DAY, "other rows", timeline, 0, 0))

    storage.corrupt(f"tables/{min(newest.tables)}", 20)
    assert not verify(repository, ONE_BACKUP).ok

    assert newest.id not in upload.create(repository, months.same_rows(newest.id), T0).repaired
    assert read_losses(repository).backups == {newest.id}


def test_an_object_that_was_never_read_back_is_not_trusted(months):
    storage, repository = in_memory(months)
    months.pass_days(1)
    newest = months.repository().find("latest")
    new_table = min(newest.tables - repository.find("latest").tables)
    key = f"tables/{new_table}"
    source = months.same_rows(newest.id)

    # The upload stores the object, but fails before it can read it back.
    storage.fail("put", key, "lost response")
    with pytest.raises(Unavailable):
        upload.create(repository, source, T0)

    storage.corrupt(key, 20)
    created = upload.create(repository, source, T0 + 2 * DAY)
    assert verify(repository, ONE_BACKUP._replace(backup=created.manifest.snapshot_id)).ok


def test_a_read_back_that_another_writer_disturbs_is_repeated(months):
    storage, repository = in_memory(months)
    newest = repository.find("latest")
    key = f"tables/{min(newest.tables)}"
    del storage.objects[key]  # so that the next backup uploads it, and reads it back

    def garble_the_first_reads(operation, requested):
        storage.garbled = {key} if storage.reads[key] < 4 else set()

    storage.reads.clear()
    storage.on_request = garble_the_first_reads

    upload.create(repository, months.same_rows(newest.id), T0)
    assert not repository.marked().paths


@pytest.mark.parametrize("is_shared", [True, False])
def test_wrong_reads_make_a_copy_delete_nothing(months, is_shared):
    """The object is intact, and only its reads fail. It is in the shared tables/, or beside the manifest."""
    storage, target = in_memory(months)
    newest = target.find("latest")
    name = min(newest.tables - target.backups()[1].tables)
    key = f"tables/{name}" if is_shared else f"snapshots/{newest.id}/{name}"
    intact = storage.objects.pop(f"tables/{name}")
    storage.objects[key] = intact
    storage.garbled = {key, f"tables/{name}"}

    assert not verify(target, ONE_BACKUP).ok
    assert not copy(months.repository(), target, lambda: T0).ok
    assert storage.objects[key] == intact

    storage.garbled.clear()
    assert copy(months.repository(), target, lambda: T0).ok
    assert verify(target, CHECKSUMS).ok
    assert not read_losses(target).backups


def test_a_copy_from_the_second_site_repairs_the_first(months):
    _, second = in_memory(months)
    first = months.repository()
    oldest = first.backups()[-1]
    flip(Path(oldest.published.path, min(oldest.tables)), 20)
    assert not verify(first, ONE_BACKUP._replace(backup=oldest.id)).ok

    assert copy(second, first, lambda: T0).ok
    assert verify(first, CHECKSUMS).ok
    assert not read_losses(first).backups


@pytest.mark.parametrize("capabilities", [FILE_SYSTEM, OBJECT_STORE], ids=["directory", "bucket"])
def test_a_backup_does_not_reuse_a_file_whose_repair_failed(months, capabilities):
    storage, repository = in_memory(months, capabilities)
    newest = repository.find("latest")
    key = next(key for key in storage.objects if key.endswith(min(newest.tables)))
    storage.corrupt(key, 20)
    assert not verify(repository, ONE_BACKUP).ok
    storage.fail("put", key)  # The upload that would repair it fails.

    created = upload.create(repository, months.same_rows(newest.id), T0)
    assert not created.repaired
    assert verify(repository, ONE_BACKUP._replace(backup=created.manifest.snapshot_id)).ok


def test_a_failed_repair_keeps_the_marks_of_other_files(months):
    storage, repository = in_memory(months)
    newest = repository.find("latest")
    storage.garbled = {key for key in storage.objects if key.endswith(".table")}
    damage.record(repository, storage.garbled, T0)

    with pytest.raises(Corrupt):
        upload.create(repository, months.same_rows(newest.id), T0)
    assert repository.marked().corrupt == storage.garbled


def test_no_wrong_read_of_the_source_overwrites_an_intact_object(months):
    source_storage, source = in_memory(months)
    storage, target = in_memory(months)
    newest = source.find("latest")
    [ref] = newest.manifest.tables
    key = f"tables/{min(newest.tables)}"
    intact = storage.objects[key]

    class ChangingFooter:
        """A source disk whose table file is intact only for the first read, which is that of the footer."""

        def open(self, path):
            return self

        def pread(self, length, offset):
            data = source.backend.read_range(key, offset, length)
            if source_storage.objects[key] == intact:
                source_storage.corrupt(key)
            return data

        def size(self):
            return len(intact)

        def close(self):
            pass

    copy_table(ChangingFooter(), ref, target, key, T0, lambda size: None)
    assert storage.objects[key] == intact


def test_a_good_check_clears_all_backups_even_after_an_expiry(months):
    storage, repository = in_memory(months)
    storage.garbled = {f"tables/{share_newest_table(months, repository)}"}
    assert not verify(repository, ONE_BACKUP).ok
    assert len(read_losses(repository).backups) > 1

    storage.garbled.clear()
    expire(repository, Keep(), lambda: read_checks(repository)[0].ended_ns + 2 * DAY, confirm=True)
    assert verify(repository, ONE_BACKUP).ok
    assert not read_losses(repository).backups


def test_damage_is_recorded_although_the_log_cannot_be_read(months):
    storage, repository = in_memory(months)
    storage.corrupt(f"tables/{share_newest_table(months, repository)}", 20)
    storage.unreadable = {key for key in storage.objects if key.endswith(".wal")}

    with pytest.raises(OSError, match="Input/output"):
        verify(repository, ONE_BACKUP)
    assert len(read_losses(repository).backups) == 2
    assert read_checks(repository)[0].error


def test_the_intact_copy_of_another_backup_repairs_a_file_that_the_node_lacks(months):
    repository = months.repository()
    name = share_newest_table(months, repository)
    newest, middle, *_, oldest = repository.backups()

    # Give the middle backup its own copy of the file in place of the link, and corrupt that copy.
    path = Path(middle.published.path, name)
    path.unlink()
    shutil.copy(Path(newest.published.path, name), path)
    flip(path, 20)

    # The new backup does not have that table file.
    months.cluster.put("k", 0)
    assert not verify(repository, ONE_BACKUP._replace(backup=middle.id)).ok
    assert upload.create(repository, months.same_rows(oldest.id), T0).repaired == (middle.id,)
    assert verify(repository, ONE_BACKUP._replace(backup=middle.id)).ok


@pytest.mark.parametrize(
    "location", ["directory", pytest.param("host", marks=pytest.mark.release)], indirect=True
)
def test_a_repair_that_was_killed_halfway_is_completed(repository, tmp_path):
    """The intact copy and the corrupt one then have the same number of links."""
    months = Months(tmp_path / "source")
    months.pass_days(1)
    [original] = months.repository().backups()
    name = min(original.tables)
    ids = []
    for _ in range(4):
        months.cluster.put("k", 0)
        ids.append(upload.create(repository, months.same_rows(original.id), T0).manifest.snapshot_id)

    # Four backups share the corrupt file. The killed repair has replaced it in the first two.
    paths = [f"snapshots/{backup_id}/{name}" for backup_id in ids]
    flip(tmp_path / "repo" / paths[0], 20)
    damage.record(repository, paths, T0)
    repository.remove(paths[0])
    shutil.copy(Path(original.published.path, name), tmp_path / "repo" / paths[0])
    repository.backend.link_over(paths[0], paths[1])

    assert verify(repository, ONE_BACKUP._replace(backup=ids[0])).ok
    assert read_losses(repository).backups == set(ids[2:])

    # The next backup repairs the other two.
    months.cluster.put("k", 0)
    assert set(upload.create(repository, months.same_rows(original.id), T0).repaired) == set(ids[2:])
    assert all(verify(repository, ONE_BACKUP._replace(backup=backup_id)).ok for backup_id in ids)


@pytest.mark.parametrize("offset", [0, -1])
def test_a_bad_sector_does_not_make_an_abandoned_timeline_expire(months, bad_sectors, offset):
    index = months.repository().find("latest").published.index
    months.day += 5
    months.pass_days(1, every=100)  # log, but no backup
    last = max(months.path.glob("wal/*.wal"))
    months.restore(index)
    months.pass_days(1)

    # The bad sector is the first or the last byte of the abandoned timeline's last segment.
    bad_sectors[last.stat().st_ino] = offset % last.stat().st_size

    expiry = expire(months.repository(), Keep(snapshot_days=2, full_days=2), lambda: T0, confirm=False)
    assert expiry.marked
    assert f"wal/{last.name}" not in expiry.marked


def test_a_bad_sector_in_the_log_of_the_target_is_one_problem_of_a_copy(months, bad_sectors):
    (months.root / "second").mkdir()
    target = months.repository(months.root / "second")
    assert copy(months.repository(), target, lambda: T0).ok
    segment = sorted(months.root.glob("second/wal/*.wal"))[1]
    bad_sectors[segment.stat().st_ino] = segment.stat().st_size - 1
    assert not verify(target, FULL).ok

    months.pass_days(1)
    result = copy(months.repository(), target, lambda: T0)
    assert result.backups
    assert [type(problem) for problem in result.problems] == [Corrupt]

    # Once the operator has moved the bad file away, the copy replaces it.
    segment.rename(months.root / "moved")
    assert copy(months.repository(), target, lambda: T0).ok
    assert verify(target, FULL).ok


def test_the_leader_takes_a_seal_in_a_bad_sector_for_corrupt(months, bad_sectors):
    backend = months.repository().backend
    segment = max(months.path.glob("wal/*.wal"))
    bad_sectors[segment.stat().st_ino] = segment.stat().st_size - 1
    assert read_seal(backend, segment.name, backend.stat(f"wal/{segment.name}")) is None


@pytest.mark.parametrize("fault", ["bad sector", "flipped bit"])
def test_a_copy_keeps_the_part_of_a_corrupt_segment(months, bad_sectors, fault):
    """A part is the earlier, unsealed form of a segment. A copy deletes it only if the segment is intact."""
    (months.root / "second").mkdir()
    target = months.repository(months.root / "second")
    assert copy(months.repository(), target, lambda: T0).ok
    segment, intact = sorted(months.root.glob("second/wal/*.wal"))[:2]
    needed, replaced = (Path(shutil.copy(path, f"{path}.part")) for path in (segment, intact))
    if fault == "bad sector":
        bad_sectors[segment.stat().st_ino] = segment.stat().st_size - 1
    else:
        flip(segment, -1)

    months.pass_days(1)
    assert copy(months.repository(), target, lambda: T0).backups

    assert needed.exists()
    assert not replaced.exists()
