"""A copy of a repository fails if `latest` cannot be restored from its target.

For this check, the copy reads the headers of the target's log segments after the newest backup. It caches
them at a remote target, unless they are few and small. `remember_log` fills the general cache of headers, as
`expire` does.

`write_aged(root, segments, per_backup)` writes a repository, `serving` runs a local S3 server that has a
directory at LOCATION, and `caplog` collects warnings.
"""

import shutil
from pathlib import Path

import pytest

from neumann import Repository
from neumann.backends.keys import create_key_file
from neumann.backup.files.access import opened
from neumann.backup.files.copy_records import last_success
from neumann.backup.files.header_cache import known_files, remember_log
from neumann.backup.files.probe_cache import LogEnd, record_end
from neumann.errors import ArchiveGap, NeumannError, Unavailable
from neumann.storage.wal.segment_file import scan_part
from tests.support.aged_repository import add_part, write_aged
from tests.support.bucket import LOCATION, serving
from tests.support.cli import run_admin

pytestmark = pytest.mark.integration


@pytest.fixture
def source(tmp_path):
    """Nine segments, with a backup after the third and after the sixth."""
    write_aged(tmp_path / "source", 9, 3)
    return tmp_path / "source"


@pytest.fixture
def target(tmp_path):
    (tmp_path / "target").mkdir()
    return tmp_path / "target"


def segments(root):
    return sorted(root.glob("wal/*.wal"))


def lose(root, *positions):
    """Delete the segments at these positions in the log, which count from 0."""
    paths = segments(root)
    for position in positions:
        paths[position].unlink()


def is_restorable(root):
    try:
        Repository(root).restore(root.with_name("restored"), until="latest")
    except NeumannError:
        return False
    return True


@pytest.mark.parametrize(
    ("lost", "has_backups", "fails"),
    [
        pytest.param([], True, False, id="intact"),
        pytest.param([5], True, False, id="a gap before the newest backup"),
        pytest.param([6], True, True, id="a gap directly after the newest backup"),
        pytest.param([7], True, True, id="a later gap"),
        pytest.param(range(9), True, True, id="every segment is lost"),
        pytest.param([], False, False, id="the whole log without a backup"),
        pytest.param([0], False, True, id="nothing to start from"),
        pytest.param(range(9), False, True, id="only the history file"),
    ],
)
def test_each_copy_fails_exactly_if_a_restore_is_refused(source, target, lost, has_backups, fails):
    """Bug: it only warned, and counted as a successful copy."""
    lose(source, *lost)
    if not has_backups:
        shutil.rmtree(source / "snapshots")

    for _ in range(2):  # The second copy transfers nothing.
        assert Repository(source).copy_to(target).ok != fails
    with opened(str(source)) as (_, repository):
        assert (last_success(repository, str(target), str) is None) == fails
    assert [path.name for path in segments(target)] == [path.name for path in segments(source)]
    assert is_restorable(target) != fails


def test_the_command_exits_as_the_restore_would(source, target, monkeypatch):
    lose(source, 7)

    ended = run_admin(("backup-copy", target, "--repo", source, "--format", "json"), {}, monkeypatch)

    assert ended.code == ArchiveGap.exit_code
    assert len(ended.json["wrong"]) == 1


def test_a_copy_fails_if_the_source_has_lost_its_recorded_end(source, target):
    """Bug: the copy had no record of the end, so it restored less than its source would accept."""
    part = add_part(source)
    last = scan_part(part.read_bytes(), str(part))
    with opened(str(source)) as (_, repository):
        record_end(repository, last.header.timeline, LogEnd(last.last.index, last.last_time_ns))
    part.unlink()

    assert not Repository(source).copy_to(target).ok
    assert not is_restorable(target)


def test_a_backups_only_copy_needs_no_log(source, target, caplog):
    lose(source, 7)
    assert Repository(source).copy_to(target, backups_only=True).ok
    assert not caplog.records


@pytest.mark.parametrize("backups_only", [False, True])
def test_only_a_full_copy_fails_for_a_source_without_its_log(source, target, backups_only):
    shutil.rmtree(source / "wal")
    assert Repository(source).copy_to(target, backups_only=backups_only).ok == backups_only
    assert is_restorable(target) == backups_only


def test_a_segment_that_only_the_target_still_has_is_no_gap(source, target, caplog):
    Repository(source).copy_to(target)
    lose(source, 7)
    assert Repository(source).copy_to(target).ok
    assert not caplog.records


def test_a_source_that_is_being_written_is_copied(source, target, caplog):
    """Its log is behind its newest backup at first, and then grows by a file at each step of the copy."""
    part = add_part(source)
    # Hold back the last five segments and a part (an unsealed segment), and let them arrive one by one.
    pending = [path.rename(source.parent / path.name) for path in (*segments(source)[4:], part)]

    def archive_next(done, total):
        if pending:
            shutil.move(pending.pop(0), source / "wal")

    for _ in range(2):
        assert Repository(source).copy_to(target, progress=archive_next).ok
    assert (target / "wal" / part.name).exists()
    assert not caplog.records


def test_a_check_that_cannot_be_completed_fails_the_copy(source, target, monkeypatch):
    def fail(*_):
        raise Unavailable("the object store failed")

    monkeypatch.setattr("neumann.backup.copy_check.require_latest", fail)
    copied = Repository(source).copy_to(target)
    assert not copied.ok
    assert copied.backups


@pytest.mark.parametrize("is_encrypted", [pytest.param(False, marks=pytest.mark.release), True])
def test_it_reads_only_unknown_segments_after_the_newest_backup(source, target, monkeypatch, is_encrypted):
    key_file = ""
    if is_encrypted:
        key_file = str(source.with_name("key"))
        create_key_file(key_file)

    with serving(target) as bucket:
        for name, value in bucket.environ.items():
            monkeypatch.setenv(name, value)

        def downloads_of_a_copy():
            """Copy to the bucket, and return the names of the segments that were requested from it."""
            bucket.reset()
            assert Repository(source).copy_to(Repository(LOCATION, encryption_key_file=key_file or None)).ok
            return sorted(Path(key).name for key in bucket.downloads.elements() if key.endswith(".wal"))

        names = [path.name for path in segments(source)]
        assert downloads_of_a_copy() == names  # The transfer itself requests each one once.
        assert downloads_of_a_copy() == names[6:]  # those after the newest backup
        with opened(LOCATION, key_file) as (_, repository):
            remember_log(repository)
        assert downloads_of_a_copy() == []


@pytest.fixture
def long_source(tmp_path):
    """Sixteen segments, with a backup after the eighth. The rest are enough for a copy to cache them."""
    write_aged(tmp_path / "source", 16, 8)
    return tmp_path / "source"


@pytest.fixture
def target_bucket(target, monkeypatch):
    """An S3 server that has the directory `target` at LOCATION."""
    with serving(target) as bucket:
        for name, value in bucket.environ.items():
            monkeypatch.setenv(name, value)
        yield bucket


@pytest.mark.parametrize("has_gap", [False, True])
def test_a_copy_does_not_download_what_the_last_one_checked(long_source, target_bucket, has_gap):
    """Bug: each copy downloaded the log since the newest backup, until `expire` ran at the target."""
    if has_gap:
        lose(long_source, -2)
    Repository(long_source).copy_to(LOCATION)
    target_bucket.reset()

    assert Repository(long_source).copy_to(LOCATION).ok != has_gap

    assert not [key for key in target_bucket.downloads if key.endswith(".wal")]


def test_a_cached_segment_that_is_lost_fails_the_copy(long_source, target, target_bucket):
    Repository(long_source).copy_to(LOCATION)
    lose(long_source, -2)
    lose(target, -2)

    assert not Repository(long_source).copy_to(LOCATION).ok


def zero_second_half(path):
    """Corrupt a file without changing its size, so that its entry in the header cache stays valid."""
    data = path.read_bytes()
    path.unlink()
    path.write_bytes(data[: len(data) // 2].ljust(len(data), b"\0"))


@pytest.mark.parametrize("is_repairable", [False, True])
def test_a_cached_segment_that_failed_a_check_fails_the_copy_unless_it_is_repaired(
    long_source, target, is_repairable
):
    Repository(long_source).copy_to(target)
    with opened(str(target), "") as (_, repository):
        remember_log(repository)
    zero_second_half(segments(target)[-3])
    assert not Repository(target).verify().ok
    lose(target if is_repairable else long_source, -3)  # A copy replaces a segment only once it is deleted.

    assert Repository(long_source).copy_to(target).ok == is_repairable
    assert is_restorable(target) == is_repairable


@pytest.mark.parametrize("is_remote", [False, True])
def test_a_copy_hides_no_corruption_from_a_quick_check(long_source, target, target_bucket, is_remote):
    location = LOCATION if is_remote else target
    Repository(long_source).copy_to(location)
    assert Repository(location).verify(depth="quick").ok

    zero_second_half(segments(target)[-3])

    assert not Repository(location).verify(depth="quick").ok


def test_a_cached_segment_in_cold_storage_fails_the_copy(long_source, target_bucket):
    Repository(long_source).copy_to(LOCATION)
    name = segments(long_source)[-2].name
    target_bucket.cold.update(key for key in target_bucket.downloads if key.endswith(name))

    [problem] = Repository(long_source).copy_to(LOCATION).problems

    assert name in str(problem)


def test_a_copy_keeps_the_cached_evidence_of_a_lost_segment(long_source, target, target_bucket):
    *earlier, last = segments(long_source)
    # The target has cached the header of only the last segment, which both sites then lose.
    shutil.copytree(long_source, target, dirs_exist_ok=True)
    lose(target, *range(len(earlier)))
    with opened(str(target), "") as (_, repository):
        remember_log(repository)
    lose(target, -1)
    last.unlink()

    Repository(long_source).copy_to(LOCATION)

    with opened(LOCATION, "") as (_, repository):
        assert known_files(repository).keys() == {last.name}


def test_a_cache_that_cannot_be_written_does_not_fail_the_copy(
    long_source, target_bucket, caplog, monkeypatch
):
    def fail(*_):
        raise Unavailable("access denied")

    monkeypatch.setattr("neumann.backup.copy_check.remember_checked_by_copy", fail)

    assert Repository(long_source).copy_to(LOCATION).ok

    assert len(caplog.records) == 1
