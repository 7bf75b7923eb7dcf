"""The cost of a command follows its work, not the age of the repository."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from neumann.backends.s3 import S3Backend
from neumann.env.scratch import Spool
from neumann.errors import ColdObject
from neumann.format.times import time_text
from tests.support.aged_repository import LAST_POINT, TABLE, time_of, write_aged
from tests.support.bucket import LOCATION, serving
from tests.support.cli import run_admin

pytestmark = pytest.mark.integration

SEGMENTS, RECENT = 200, 40
OVERHEAD = 70
"""Listings, records, manifests and table files. It is far below the number of old segments."""
RECENTLY, LONG_AGO = time_text(time_of(SEGMENTS - 10)), time_text(time_of(5))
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
    with serving(shutil.copytree(original, tmp_path / "bucket")) as served:
        yield served


@pytest.fixture
def admin(bucket, tmp_path: Path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(*words: object):
        bucket.reset()
        shutil.rmtree("restored", ignore_errors=True)
        return run_admin([*words, "--repo", LOCATION, "--format", "json"], bucket.environ, monkeypatch)

    return run


def segments(bucket) -> list[str]:
    return sorted(f"wal/{path.name}" for path in bucket.root.glob("wal/*.wal"))


def result(name: str, ended) -> object:
    """What must not depend on the cache."""
    assert ended.code == 0, ended
    if name in ("latest", "time", "name"):
        return ended.json["plan"]["cut"], ended.json["restored"]["content_digest"]
    return {key: ended.json[key] for key in ("windows", "restore_points")} if name == "list" else ended.out


@pytest.mark.parametrize("name", COMMANDS)
def test_only_recent_segments_are_downloaded_and_each_once(name: str, bucket, admin) -> None:
    assert admin(*COMMANDS[name]).code == 0
    assert bucket.requests <= RECENT + OVERHEAD
    downloads = {key: count for key, count in bucket.downloads.items() if key.endswith(".wal")}
    assert set(downloads) <= set(segments(bucket)[-RECENT:])
    assert set(downloads.values()) == {1}


@pytest.mark.parametrize("name", ["name", "search", "list"])
@pytest.mark.parametrize("cache", ["missing", "corrupt", "stale"])
def test_the_cache_changes_no_result(name: str, cache: str, bucket, admin, tmp_path: Path) -> None:
    expected, path = result(name, admin(*COMMANDS[name])), bucket.root / "records/log/headers.json"
    if cache == "stale":
        write_aged(tmp_path / "earlier", 2 * RECENT, RECENT)
        shutil.copy(tmp_path / "earlier/records/log/headers.json", path)
    elif cache == "corrupt":
        path.write_bytes(path.read_bytes()[:-100])
    else:
        path.unlink()
    assert result(name, admin(*COMMANDS[name])) == expected


@pytest.mark.parametrize("name", ["latest", "time"])
def test_a_restore_needs_no_cache_to_be_cheap(name: str, bucket, admin) -> None:
    """An archive that `cp` wrote has no records."""
    shutil.rmtree(bucket.root / "records")
    assert admin(*COMMANDS[name]).code == 0
    assert bucket.requests <= RECENT + OVERHEAD


def test_a_drill_reads_the_log_once_and_in_parallel(bucket, admin) -> None:
    bucket.latency_s = 0.005
    assert admin("drill").code == 0
    assert bucket.requests <= SEGMENTS + 3 * RECENT + 4 * OVERHEAD
    assert set(segments(bucket)) <= set(bucket.downloads)
    assert bucket.peak > 1


@pytest.mark.parametrize("has_cache", [True, False])
def test_cold_objects_are_not_read_unless_needed(has_cache: bool, bucket, admin) -> None:
    expected = {name: result(name, admin(*COMMANDS[name])) for name in ("latest", "name", "search")}
    bucket.cold = set(segments(bucket)[: SEGMENTS - 2 * RECENT])
    if not has_cache:
        shutil.rmtree(bucket.root / "records/log")
    for name, before in expected.items():
        assert result(name, admin(*COMMANDS[name])) == before
        assert not bucket.cold & set(bucket.downloads)
    for words in (("backup-list",), ("wal-verify",)):
        checked = admin(*words)
        assert checked.code == 0 and not bucket.cold & set(bucket.downloads), checked
    assert any("cold storage" in what for what in checked.json["skipped"])
    refused = admin(*RESTORE, "--until", LONG_AGO)
    assert refused.code == ColdObject.exit_code and '"code": "cold' in refused.err, refused
    assert all(key in refused.err for key in segments(bucket)[:6])
    bucket.cold.clear()
    assert admin(*RESTORE, "--until", LONG_AGO).json["plan"]["cut"]["index"] == 6 * 21 - 1


def test_a_restore_does_not_trust_the_cache(bucket, admin) -> None:
    """A file of the same size took the place of a segment that the cache knows."""
    first, second = (bucket.root / key for key in segments(bucket)[2:4])
    assert first.stat().st_size == second.stat().st_size
    shutil.copy(first, second)
    assert admin(*RESTORE, "--until", LONG_AGO).code == 5


@pytest.mark.parametrize("spills", [True, False])
def test_downloads_beyond_the_memory_limit(spills: bool, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("neumann.env.scratch._MEMORY_BYTES", 25)
    monkeypatch.setattr("neumann.env.scratch._SPILLING_MEMORY_BYTES", 12)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    spool, files = Spool(spills=spills), {str(n): bytes([n]) * (10 + n) for n in range(5)}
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
            assert (
                run_admin([*COMMANDS[name], "--repo", LOCATION, *key], bucket.environ, monkeypatch).code == 0
            )
            assert bucket.requests <= RECENT + OVERHEAD, name


def test_only_the_copy_of_a_restore_looks_for_a_table_file(admin, monkeypatch) -> None:
    looked_for, stat = [], S3Backend.stat

    def note_stat(backend: S3Backend, key: str):
        looked_for.append(key)
        return stat(backend, key)

    monkeypatch.setattr(S3Backend, "stat", note_stat)
    assert admin(*COMMANDS["latest"]).code == 0
    assert 0 < sum(key.endswith(".table") for key in looked_for) <= 3
