"""`expire` and `backup-delete` free a repository that has no space for their records.

Expiry takes two runs: the first marks files, and a run at least an hour later deletes them. The marks are
records, which need space.

`in_memory` copies the repository to a simulated object store, and returns its storage and the copy.
"""

import pytest

from neumann.backup import manage
from neumann.backup.copy import copy
from neumann.backup.expire import expire
from neumann.backup.retention.policy import Keep
from neumann.errors import DiskFull
from tests.backup.conftest import problems_in
from tests.backup.retention.expiring import HOUR
from tests.support.histories import T0
from tests.support.months import DAY, Months, in_memory

KEEP = Keep(snapshot_days=1, full_days=1, weekly_days=1)
NOW_NS = T0 + 8 * DAY


@pytest.fixture(scope="module")
def months(tmp_path_factory):
    """A repository with a verified backup and archived log for each of eight days."""
    history = Months(tmp_path_factory.mktemp("months"))
    history.pass_days(8)
    return history


def fill(storage, backups_max):
    """Refuse every write while the repository has more backups than this."""

    def refuse(operation, key):
        backups = sum(name.endswith("/manifest") for name in storage.objects)
        if operation == "put" and backups > backups_max:
            raise DiskFull(key)

    storage.on_request = refuse


def oldest_first(repository):
    return [backup.id for backup in reversed(repository.backups())]


def shared_files(storage):
    """Return the keys of the log and the table files, which belong to no single backup."""
    return {key for key in storage.objects if key.startswith(("wal/", "tables/"))}


def test_expire_deletes_the_oldest_backups_until_its_records_fit(months):
    storage, repository = in_memory(months)
    pinned, first, second, *others = oldest_first(repository)
    manage.pin(repository, pinned)
    shared = shared_files(storage)
    fill(storage, backups_max=6)

    # Two of the eight backups are deleted immediately, so that the rest can be marked.
    done = expire(repository, KEEP, lambda: NOW_NS, confirm=True)
    assert done.deleted == (f"snapshots/{first}", f"snapshots/{second}")
    assert done.marked
    assert not set(done.marked) & set(done.deleted)
    assert oldest_first(repository) == [pinned, *others]
    assert shared_files(storage) == shared
    assert not copy(months.repository(), repository, lambda: NOW_NS).backups, "a copy brings none back"

    # The repository is full again when the second run deletes the marked files.
    fill(storage, backups_max=5)
    later = expire(repository, KEEP, lambda: NOW_NS + HOUR, confirm=True)
    assert sorted(later.deleted) == sorted(done.marked)
    assert shared_files(storage) < shared
    assert problems_in(repository) == []


def test_log_and_shared_table_files_are_never_deleted_without_records(months):
    storage, repository = in_memory(months)
    marked = expire(repository, KEEP, lambda: NOW_NS, confirm=True).marked
    kept = [backup for backup in oldest_first(repository) if f"snapshots/{backup}" not in marked]
    shared = shared_files(storage)
    fill(storage, backups_max=0)

    with pytest.raises(DiskFull):
        expire(repository, KEEP, lambda: NOW_NS + HOUR, confirm=True)

    assert oldest_first(repository) == kept
    assert shared_files(storage) == shared
    assert problems_in(repository) == []


def test_a_preview_and_automatic_expiry_delete_nothing_early(months):
    storage, repository = in_memory(months)
    before = dict(storage.objects)
    fill(storage, backups_max=7)

    expire(repository, KEEP, lambda: NOW_NS, confirm=False)
    with pytest.raises(DiskFull):
        expire(repository, KEEP, lambda: NOW_NS, confirm=True, makes_space=False)

    assert storage.objects == before


def test_a_backup_is_deleted_without_its_mark(months):
    storage, repository = in_memory(months)
    oldest, *others = oldest_first(repository)
    fill(storage, backups_max=0)

    manage.delete(repository, oldest, NOW_NS)

    assert oldest_first(repository) == others
    assert problems_in(repository) == []
