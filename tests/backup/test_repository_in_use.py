"""A repository as it is in use: with a segment for each minute of a month, and with writers at work."""

import posixpath
import sys
from collections import Counter

import pytest

from neumann.backends.s3 import S3Backend
from neumann.backup import expire
from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.log_check import check_log
from neumann.backup.archive.push import push
from neumann.backup.copy import copy
from neumann.backup.files.header_cache import open_log, remember_log
from neumann.backup.files.repository import PIN
from neumann.backup.listing import list_repository
from neumann.backup.restorable.summary import survey_json
from neumann.backup.restorable.survey import survey
from neumann.backup.retention import inventory
from neumann.backup.retention.policy import Keep
from neumann.backup.upload import create
from neumann.backup.verify import FULL, verify
from neumann.env.disk import RealDisk
from tests.support.histories import SECOND, segment_files
from tests.support.months import Months, in_memory

pytestmark = pytest.mark.integration


def with_segments(root, count):
    root.mkdir(exist_ok=True)
    months = Months(root)
    months.pass_days(count, every=count // 4)
    return months


def list_backups(repository):
    seen = survey(repository.files, repository.source, catalog=open_log(repository))
    inventory.take(repository, catalog=seen.catalog)
    return survey_json(seen, seen.check.problems)


def count_calls(monkeypatch, kind, method):
    """How often this method is called, by the last name of the path."""
    counted, real = Counter(), getattr(kind, method)

    def counting(self, path, *more, **named):
        counted[posixpath.basename(path)] += 1
        return real(self, path, *more, **named)

    monkeypatch.setattr(kind, method, counting)
    return counted


def lines_run(work, *arguments):
    lines, before = 0, sys.gettrace()

    def trace(frame, event, argument):
        nonlocal lines
        lines += 1
        return trace

    sys.settrace(trace)
    try:
        work(*arguments)
    finally:
        sys.settrace(before)
    return lines


def test_the_work_of_a_list_grows_with_the_log_and_no_faster(tmp_path):
    """Bug: it grew with the square, and a month of log took a quarter of an hour."""
    few, many = (with_segments(tmp_path / str(count), count).repository() for count in (50, 200))
    assert lines_run(list_backups, many) < 4 * lines_run(list_backups, few)


@pytest.mark.parametrize("location", ["store"], indirect=True)
def test_a_list_requests_no_known_segment_from_a_bucket(tmp_path, repository, monkeypatch):
    """Bug: it sent two requests for each one."""
    copy(with_segments(tmp_path, 8).repository(), repository, lambda: 0)
    from_files = list_backups(repository)
    remember_log(repository)
    reads = count_calls(monkeypatch, S3Backend, "_get")
    assert list_backups(repository) == from_files
    assert reads
    assert not [name for name in reads if name.endswith(".wal")]


@pytest.mark.parametrize("location", ["store"], indirect=True)
def test_a_push_does_not_list_a_store(tmp_path, repository, monkeypatch):
    """Bug: each push listed the whole log twice, which takes 90 requests after a month."""
    months = with_segments(tmp_path, 4)
    copy(months.repository(), repository, lambda: 0)
    months.pass_days(1)
    listings = count_calls(monkeypatch, S3Backend, "list")
    target = repository.files.backend(f"{repository.location}/wal")
    assert push(RealDisk(), str(segment_files(f"{months.path}/wal")[-1]), target).did == "copied"
    assert not listings


def test_copy_and_expire_do_not_list_the_log_for_each_file(tmp_path, monkeypatch):
    months = with_segments(tmp_path, 60)
    (tmp_path / "offsite").mkdir()
    listings = count_calls(monkeypatch, RealDisk, "list")
    assert len(copy(months.repository(), months.repository(tmp_path / "offsite"), lambda: 0).log_files) > 60
    for now_ns in (0, 7200 * SECOND):
        repository, keep = months.repository(), Keep(1, 1, 1)
        deleted = expire.expire(repository, keep, lambda at=now_ns: at, confirm=True).deleted
    assert len(deleted) > 40
    assert listings["wal"] < 20


def test_a_later_pin_is_copied_too(tmp_path):
    """Bug: only a new backup took its pin along, so `expire` deleted the pinned one in the copy."""
    months = with_segments(tmp_path, 4)
    (tmp_path / "offsite").mkdir()
    here, there = months.repository(), months.repository(tmp_path / "offsite")
    copy(here, there, lambda: 0)
    newest, *_, oldest = (backup.id for backup in here.backups())
    here.write_record(PIN, oldest, {"until": None})
    here.write_record(PIN, newest, {"until": "2030-01-01T00:00:00Z"})
    there.write_record(PIN, newest, {"until": None})
    copy(here, there, lambda: 0)
    assert inventory.read_pins(there) == dict.fromkeys((newest, oldest), inventory.FOREVER_NS)


@pytest.mark.parametrize("when", ["after the listing", "after the catalog"])
def test_a_part_becomes_a_segment_while_the_log_is_read(tmp_path, when):
    """Bug: a list, a drill or a restore failed if wal-receive finished a segment meanwhile."""
    wal = f"{with_segments(tmp_path, 4).path}/wal"
    expected = check_log(Catalog(RealDisk(), wal), bodies=True)
    *_, finished, newest = segment_files(wal)
    part = finished.rename(f"{finished}.part")
    newest.rename(f"{newest}.part")

    class Live(RealDisk):
        def list(self, path):
            listed = super().list(path)
            if when == "after the listing" and part.exists():
                part.rename(finished)
            return listed

    catalog = Catalog(Live(), wal)
    if part.exists():
        part.rename(finished)
    assert check_log(catalog, bodies=True) == expected
    assert not expected.problems
    assert len(list(catalog.seals(catalog.files[0].timeline))) == len(catalog.files)


def test_a_listing_lists_the_log_once(tmp_path):
    storage, repository = in_memory(with_segments(tmp_path, 4))
    listed = []
    storage.on_request = lambda operation, key: listed.append(key) if operation == "list" else None
    list_repository(repository, Keep(), 0)
    assert len([key for key in listed if key.rstrip("/").endswith("wal")]) == 1


def test_a_cold_table_file_is_not_checked_and_not_reused(tmp_path):
    months = with_segments(tmp_path, 4)
    storage, repository = in_memory(months)
    oldest = repository.backups()[-1]
    storage.cold |= {key for key in storage.objects if key.endswith(min(oldest.tables))}
    report = verify(repository, FULL)
    assert report.ok
    assert any(min(oldest.tables) in what for what in report.skipped)
    assert create(repository, months.same_rows(oldest.id), 0).moved_bytes
    assert not storage.cold
