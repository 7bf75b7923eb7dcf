"""The number of requests of a command follows its work, not the age of the repository.

`write_aged` writes a repository of 200 log segments, with a backup after every 40. `time_of(n)` is the time
of segment n. A local S3 server serves it, and counts the requests and downloads of each command. The cache is
the record `log/headers.json`, which holds the headers of the older segments.
"""

import shutil
from pathlib import Path

import pytest

from neumann.backends.s3 import S3Backend
from neumann.backup.retention.policy import Keep
from neumann.env.scratch import Spool
from neumann.errors import ColdObject, Corrupt
from neumann.format.times import time_text
from tests.support.aged_repository import LAST_POINT, TABLE, add_records, time_of, write_aged
from tests.support.bucket import LOCATION, serving
from tests.support.cli import run_admin
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration

SEGMENTS = 200
RECENT = 40  # the segments after the newest backup
# The requests for listings, records, manifests and table files. It is far below the number of old segments.
OVERHEAD = 70
RECENTLY = time_text(time_of(SEGMENTS - 10))
LONG_AGO = time_text(time_of(5))
RESTORE = ("wal-replay", "--node-id", "n1", "--to", "restored")
COMMANDS = {
    "latest": (*RESTORE, "--until", "latest"),
    "time": (*RESTORE, "--until", RECENTLY),
    "name": (*RESTORE, "--until-name", LAST_POINT),
    "export": ("export", TABLE, "--until", RECENTLY),
    "search": ("wal-search", "--limit", "10000", "--from", time_text(time_of(SEGMENTS - RECENT))),
    "list": ("backup-list",),
    "expire": ("expire", "--confirm"),
}


@pytest.fixture(scope="module")
def original(tmp_path_factory) -> Path:
    root = tmp_path_factory.mktemp("aged")
    write_aged(root, SEGMENTS, RECENT)
    return root


@pytest.fixture
def bucket(original: Path, tmp_path: Path):
    """An S3 server with a copy of the repository that the test may change."""
    with serving(shutil.copytree(original, tmp_path / "bucket")) as served:
        yield served


@pytest.fixture
def admin(bucket, tmp_path: Path, monkeypatch):
    """Resets the counters of the bucket, and runs a `neumann-admin` command on it."""
    monkeypatch.chdir(tmp_path)

    def run(*words: object):
        bucket.reset()
        shutil.rmtree("restored", ignore_errors=True)
        return run_admin([*words, "--repo", LOCATION, "--format", "json"], bucket.environ, monkeypatch)

    return run


def segments(bucket) -> list[str]:
    return sorted(f"wal/{path.name}" for path in bucket.root.glob("wal/*.wal"))


def outcome_of(name: str, result) -> object:
    """Assert that the command has succeeded, and return the output that must not depend on the cache."""
    assert result.code == 0, result
    if name in ("latest", "time", "name"):
        return result.json["plan"]["cut"], result.json["restored"]["content_digest"]
    if name == "list":
        return {key: result.json[key] for key in ("windows", "restore_points")}
    return result.out


@pytest.mark.parametrize("name", COMMANDS)
def test_only_recent_segments_are_downloaded_and_each_once(name: str, bucket, admin) -> None:
    assert admin(*COMMANDS[name]).code == 0

    assert bucket.requests <= RECENT + OVERHEAD
    downloads = {key: count for key, count in bucket.downloads.items() if key.endswith(".wal")}
    assert set(downloads) <= set(segments(bucket)[-RECENT:])
    assert set(downloads.values()) == {1}


@pytest.mark.parametrize("name", ["name", *in_release("long", ["search", "list"])])
@pytest.mark.parametrize("cache", ["missing", "corrupt", "stale"])
def test_the_cache_changes_no_result(name: str, cache: str, bucket, admin, tmp_path: Path) -> None:
    expected = outcome_of(name, admin(*COMMANDS[name]))

    path = bucket.root / "records/log/headers.json"
    if cache == "stale":
        write_aged(tmp_path / "earlier", 2 * RECENT, RECENT)
        shutil.copy(tmp_path / "earlier/records/log/headers.json", path)
    elif cache == "corrupt":
        path.write_bytes(path.read_bytes()[:-100])
    else:
        path.unlink()

    assert outcome_of(name, admin(*COMMANDS[name])) == expected


@pytest.mark.parametrize("name", ["latest", "time"])
def test_a_restore_needs_no_cache_to_be_cheap(name: str, bucket, admin) -> None:
    """An archive that `cp` wrote has no records."""
    shutil.rmtree(bucket.root / "records")
    assert admin(*COMMANDS[name]).code == 0
    assert bucket.requests <= RECENT + OVERHEAD


@pytest.mark.parametrize("directory", ["snapshots/", "records/backup/"])
def test_a_listing_reads_the_manifest_and_record_of_each_backup_once(directory: str, bucket, admin) -> None:
    add_records(bucket.root, Keep())

    assert admin("backup-list").code == 0

    assert {count for key, count in bucket.downloads.items() if key.startswith(directory)} == {1}


@pytest.mark.release
def test_a_drill_reads_the_log_once_and_in_parallel(bucket, admin) -> None:
    bucket.latency_s = 0.005
    assert admin("drill").code == 0
    assert bucket.requests <= SEGMENTS + 3 * RECENT + 4 * OVERHEAD
    assert set(segments(bucket)) <= set(bucket.downloads)
    assert bucket.peak > 1


@pytest.mark.release
@pytest.mark.parametrize("has_cache", [True, False])
def test_cold_objects_are_not_read_unless_needed(has_cache: bool, bucket, admin) -> None:
    """Cold objects are in an archive storage class, and cannot be read until they are thawed."""
    expected = {name: outcome_of(name, admin(*COMMANDS[name])) for name in ("latest", "name", "search")}
    bucket.cold = set(segments(bucket)[: SEGMENTS - 2 * RECENT])
    if not has_cache:
        shutil.rmtree(bucket.root / "records/log")

    # Restores, searches and checks work without the old segments.
    for name, before in expected.items():
        assert outcome_of(name, admin(*COMMANDS[name])) == before
        assert not bucket.cold & set(bucket.downloads)
    for words in (("backup-list",), ("wal-verify",)):
        checked = admin(*words)
        assert checked.code == 0, checked
        assert not bucket.cold & set(bucket.downloads), checked
    assert any("cold storage" in skipped for skipped in checked.json["skipped"])

    # A restore to an old time names the six segments that it needs, and succeeds once they are thawed.
    refused = admin(*RESTORE, "--until", LONG_AGO)
    assert refused.code == ColdObject.exit_code, refused
    assert '"code": "cold' in refused.err, refused
    assert all(key in refused.err for key in segments(bucket)[:6])
    bucket.cold.clear()
    entries_per_segment = 21  # 20 rows and the seal
    assert admin(*RESTORE, "--until", LONG_AGO).json["plan"]["cut"]["index"] == 6 * entries_per_segment - 1


def test_a_restore_does_not_trust_the_cache(bucket, admin) -> None:
    """A file of the same size took the place of a segment that the cache knows."""
    first, second = (bucket.root / key for key in segments(bucket)[2:4])
    assert first.stat().st_size == second.stat().st_size
    shutil.copy(first, second)

    assert admin(*RESTORE, "--until", LONG_AGO).code == Corrupt.exit_code


@pytest.mark.parametrize("spills", [True, False])
def test_downloads_beyond_the_memory_limit(spills: bool, tmp_path: Path, monkeypatch) -> None:
    """A `Spool` keeps downloads. Beyond its memory limit, it spills them to a file or drops them."""
    monkeypatch.setattr("neumann.env.scratch._MEMORY_BYTES", 25)
    monkeypatch.setattr("neumann.env.scratch._SPILLING_MEMORY_BYTES", 12)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    spool = Spool(spills=spills)
    files = {str(n): bytes([n]) * (10 + n) for n in range(5)}  # 10 to 14 bytes each
    for name, data in files.items():
        spool.put(name, data)

    kept = {name: spool.get(name) for name in files if name in spool}
    assert kept == (files if spills else {"4": files["4"]})
    assert not list(tmp_path.iterdir())
    assert {name: b"".join(spool.pieces(name)) for name in kept} == kept


def test_encryption_adds_only_a_few_requests(original: Path, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("sealed").mkdir()
    key = ("--encryption-key-file", "key")
    for words in (
        ("key-create", "key"),
        ("backup-copy", "sealed", "--repo", shutil.copytree(original, "plain"), "--target-key-file", "key"),
        ("expire", "--confirm", "--repo", "sealed", *key),  # it writes the cache of a copy
    ):
        assert run_admin(words, {}, monkeypatch).code == 0

    with serving(tmp_path / "sealed") as bucket:
        for name in ("latest", "search", "list"):
            bucket.reset()
            result = run_admin([*COMMANDS[name], "--repo", LOCATION, *key], bucket.environ, monkeypatch)
            assert result.code == 0
            assert bucket.requests <= RECENT + OVERHEAD, name


def test_only_the_copy_of_a_restore_looks_for_a_table_file(admin, monkeypatch) -> None:
    looked_for = []
    stat = S3Backend.stat

    def note_stat(backend: S3Backend, key: str):
        looked_for.append(key)
        return stat(backend, key)

    monkeypatch.setattr(S3Backend, "stat", note_stat)
    assert admin(*COMMANDS["latest"]).code == 0
    assert 0 < sum(key.endswith(".table") for key in looked_for) <= 3
