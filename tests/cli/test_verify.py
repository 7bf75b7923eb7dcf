"""verify-checksums: what it reads, what it compares, what it reports, and how it exits. Some tests corrupt
the directory that a real server has left; others use a running server."""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from neumann.env.disk import RealDisk
from neumann.format.names import Paths
from neumann.storage.store.manifests import load_newest, write_manifest
from tests.support.bits import flip
from tests.support.cli import Admin, Server, files, find


def test_sound_files_verify(admin: Admin, data: Path) -> None:
    ended = admin("verify-checksums", "--data-dir", data, "--format", "json")
    assert ended.code == 0
    report = ended.json
    assert report["damage"] == []
    assert report["scope"]["state"]["files"] == 9  # identity, vote, sync mark, history, five notes
    assert report["scope"]["log"]["files"] == len(list((data / "raft/wal").glob("*.wal")))
    assert report["scope"]["log"]["entries"] > 10
    assert report["scope"]["snapshots"]["files"] >= 2


@pytest.mark.parametrize(
    ("pattern", "offset"),
    [
        ("raft/identity", 20),
        ("raft/vote", 20),
        ("raft/vote", 4096 + 20),
        ("raft/sync-mark", 4096 + 20),
        ("raft/wal/*.wal", 30),
        ("raft/wal/*.wal", 90),
        ("raft/wal/*.wal", 200),
        ("store/*.manifest", 30),
        ("store/*.table", 30),
        ("raft/snapshots/*-*/manifest", 30),
        ("raft/snapshots/*-*/*.table", 30),
    ],
)
def test_one_flipped_bit_is_found(admin: Admin, data: Path, pattern: str, offset: int) -> None:
    path = find(data, pattern)
    flip(path, offset)
    before = files(data)
    ended = admin("verify-checksums", "--data-dir", data, "--format", "json")
    assert ended.code == 5
    named = {corruption["path"] for corruption in ended.json["damage"]}
    assert named & {str(path), str(path.parent)}
    assert all(corruption["remedy"] for corruption in ended.json["damage"])
    assert "CORRUPT" in admin("verify-checksums", "--data-dir", data).out
    assert files(data) == before


@pytest.mark.parametrize(
    "pattern",
    [
        "raft/identity",
        "raft/sync-mark",
        "raft/*.history",
        "raft/wal/*.wal",
        "store/*.manifest",
        "store/*.table",
        "raft/snapshots/*-*/manifest",
    ],
)
def test_a_fifo_in_place_of_a_file_is_not_waited_for(admin: Admin, data: Path, pattern: str) -> None:
    """Bug: verify-checksums opened a FIFO and waited for a writer for ever."""
    path = find(data, pattern)
    path.unlink()
    os.mkfifo(path)
    ended = admin("verify-checksums", "--data-dir", data, "--format", "json")
    assert ended.code == 5
    assert any(f"{path}: is a FIFO, and no file" in one["message"] for one in ended.json["damage"])


def test_corruption_in_the_log_names_offset_and_entries(admin: Admin, data: Path) -> None:
    path = find(data, "raft/wal/*.wal")
    flip(path, path.stat().st_size - 1)
    corruption = admin("verify-checksums", "--data-dir", data, "--format", "json").json["damage"]
    assert corruption[0]["path"] == str(path)
    assert corruption[0]["offset"] > 64
    assert corruption[0]["first_index"] > 1


def test_missing_and_short_files_are_found(admin: Admin, data: Path) -> None:
    segments = sorted((data / "raft/wal").glob("*.wal"))
    segments[1].unlink()
    corruption = admin("verify-checksums", "--data-dir", data, "--format", "json").json["damage"]
    assert [one["path"] for one in corruption] == [str(segments[2])]
    assert "continues entry" in corruption[0]["message"]
    segments[2].write_bytes(segments[2].read_bytes()[:-10])
    assert admin("verify-checksums", "--data-dir", data).code == 5


def test_a_log_that_ends_below_the_sync_mark_is_corruption(admin: Admin, data: Path) -> None:
    """Without its open segment a log looks like a shorter one; no checksum shows that."""
    sorted((data / "raft/wal").glob("*.wal"))[-1].unlink()
    ended = admin("verify-checksums", "--data-dir", data)
    assert ended.code == 5
    assert "sync mark" in ended.out


def test_a_table_that_is_missing(admin: Admin, data: Path) -> None:
    find(data, "store/*.table").unlink()
    ended = admin("verify-checksums", "--data-dir", data)
    assert ended.code == 5
    assert "is missing" in ended.out


def test_a_snapshot_somewhere_else(admin: Admin, data: Path, tmp_path: Path) -> None:
    copy = Path(shutil.copytree((data / "raft/snapshots/latest").resolve(), tmp_path / "copy"))
    assert admin("verify-checksums", "--snapshot", copy).code == 0
    flip(find(copy, "*.table"), 30)
    assert admin("verify-checksums", "--snapshot", copy).code == 5
    assert admin("verify-checksums", "--snapshot", tmp_path / "nowhere").code == 10


def test_a_directory_without_state(admin: Admin, tmp_path: Path) -> None:
    assert admin("verify-checksums", "--data-dir", tmp_path).code == 10
    assert admin("verify-checksums", "--data-dir", tmp_path / "nowhere").code == 10


def test_unread_files_are_named(admin: Admin, data: Path) -> None:
    (data / "aside/2024-01-15T103000Z").mkdir(parents=True)
    (data / "store/notes.txt").write_text("not ours")
    unread = admin("verify-checksums", "--data-dir", data, "--format", "json").json["not_read"]
    assert [line.split(":")[0] for line in unread] == [f"{data}/aside", f"{data}/store/notes.txt"]
    assert "not read  " in admin("verify-checksums", "--data-dir", data).out


# --- --content and --against --------------------------------------------------------------------------


@pytest.fixture
def kept(admin: Admin, data: Path, tmp_path: Path) -> Callable[..., Path]:
    """`kept("latest")`: a file with the output of verify-checksums --content for a published snapshot."""

    def keep(snapshot: str) -> Path:
        ended = admin(
            "verify-checksums",
            *("--snapshot", data / "raft/snapshots" / snapshot, "--content", "--format", "json"),
        )
        path = tmp_path / f"{snapshot}.json"
        path.write_text(ended.out)
        return path

    return keep


def older(data: Path) -> str:
    """The id of a snapshot that is not the newest."""
    latest = (data / "raft/snapshots/latest").resolve().name
    return next(
        path.name for path in sorted((data / "raft/snapshots").glob("[0-9]*-*")) if path.name != latest
    )


def drop_a_table(data: Path) -> None:
    """Every checksum stays right, but the newest snapshot has lost its newest table."""
    store = Paths(str(data)).store
    manifest = load_newest(RealDisk(), store)
    assert manifest is not None
    write_manifest(RealDisk(), store, manifest._replace(tables=manifest.tables[1:]))


def test_rows_are_the_same_wherever_they_are_read(
    admin: Admin, data: Path, kept: Callable[..., Path]
) -> None:
    file = kept("latest")
    content = json.loads(file.read_text())["content"]
    ended = admin("verify-checksums", "--data-dir", data, "--content", "--format", "json")
    assert (ended.code, ended.json["content"]) == (0, content)
    assert content["rows"] == 7
    for source in (("--data-dir", data), ("--snapshot", data / "raft/snapshots/latest")):
        same = admin("verify-checksums", *source, "--against", file)
        assert same.code == 0, same.err
        assert f"7 rows as of index {content['index']}" in same.out


def test_other_rows_at_the_same_index_are_corruption_that_checksums_miss(
    admin: Admin, data: Path, kept: Callable[..., Path]
) -> None:
    file, manifest = kept("latest"), data / "raft/snapshots/latest/manifest"
    assert admin("verify-checksums", "--data-dir", data, "--against", manifest).code == 0
    drop_a_table(data)
    assert admin("verify-checksums", "--data-dir", data).code == 0
    rows = admin("verify-checksums", "--data-dir", data, "--against", file)
    assert rows.code == 5
    assert "7 rows" in rows.err
    assert rows.err.count("\n") == 1
    layout = admin("verify-checksums", "--data-dir", data, "--against", manifest)
    assert layout.code == 5
    assert "layout digest" in layout.err


def test_another_index_cannot_be_compared(admin: Admin, data: Path, kept: Callable[..., Path]) -> None:
    other = admin("verify-checksums", "--data-dir", data, "--against", kept(older(data)))
    assert other.code == 9
    assert "different points in time" in other.err
    latest = data / "raft/snapshots/latest"
    manifest = data / "raft/snapshots" / older(data) / "manifest"
    missing = admin("verify-checksums", "--snapshot", latest, "--against", manifest)
    assert missing.code == 10
    assert latest.resolve().name in missing.err


@pytest.mark.parametrize(
    ("content", "code"), [(b"hello", 2), (b"{}", 2), (b"[1]", 2), (b'{"index": 7, "content_digest": "x"}', 2)]
)
def test_a_kept_file_that_names_no_state(
    admin: Admin, data: Path, tmp_path: Path, content: bytes, code: int
) -> None:
    file = tmp_path / "kept"
    file.write_bytes(content)
    assert admin("verify-checksums", "--data-dir", data, "--against", file).code == code
    assert admin("verify-checksums", "--data-dir", data, "--against", tmp_path / "nowhere").code == 10


def test_a_kept_manifest_that_is_corrupt(admin: Admin, data: Path, tmp_path: Path) -> None:
    file = Path(shutil.copy(data / "raft/snapshots/latest/manifest", tmp_path / "manifest"))
    flip(file, 40)
    ended = admin("verify-checksums", "--data-dir", data, "--against", file)
    assert (ended.code, ended.out) == (5, "")
    assert str(file) in ended.err


def test_a_restore_is_compared_with_its_report_and_its_source(
    admin: Admin, archive: Path, tmp_path: Path, kept: Callable[..., Path]
) -> None:
    file = kept("latest")
    index = json.loads(file.read_text())["content"]["index"]
    target, report = tmp_path / "restored", tmp_path / "report.json"
    done = admin(
        "wal-replay",
        *("--wal-dir", archive, "--until-index", index, "--node-id", "n1", "--data-dir", target),
        *("--format", "json"),
    )
    assert done.code == 0, done.err
    report.write_text(done.out)
    for known in (file, report):
        assert admin("verify-checksums", "--data-dir", target, "--against", known).code == 0
    drop_a_table(target)
    assert admin("verify-checksums", "--data-dir", target).code == 0
    noted = admin("verify-checksums", "--data-dir", target, "--content")
    assert noted.code == 5
    assert "raft/restored" in noted.out
    assert "restore --again" in noted.out


# --- a repository -------------------------------------------------------------------------------------


@pytest.fixture
def repo(data: Path, archive: Path, tmp_path: Path) -> Path:
    """A repository: the archive and the published snapshots."""
    (tmp_path / "repo").mkdir()
    archive.rename(tmp_path / "repo/wal")
    shutil.copytree(data / "raft/snapshots", tmp_path / "repo/snapshots", symlinks=True)
    return tmp_path / "repo"


def test_an_intact_repository(admin: Admin, repo: Path) -> None:
    ended = admin("verify-checksums", "--repo", repo, "--content", "--format", "json")
    assert ended.code == 0, ended.out
    assert ended.json["scope"]["log"]["files"] == len(list((repo / "wal").glob("*.wal")))
    assert [one["content"]["rows"] for one in ended.json["snapshots"]] == [7, 3, 0]
    assert ended.json["damage"] == ended.json["problems"] == []


@pytest.mark.parametrize("pattern", ["wal/*.wal", "snapshots/*-*/*.table", "snapshots/*-*/manifest"])
def test_corruption_in_a_repository(admin: Admin, repo: Path, pattern: str) -> None:
    flip(find(repo, pattern), 40)
    ended = admin("verify-checksums", "--repo", repo, "--format", "json")
    assert ended.code == 5
    assert all(one["remedy"] for one in ended.json["damage"])
    assert "PROBLEM" in admin("verify-checksums", "--repo", repo).out


@pytest.mark.parametrize(
    ("pattern", "what"),
    [
        ("wal/*.wal", "is a FIFO, and no file"),
        ("wal/*.history", "is a FIFO, and no file"),
        ("snapshots/*-*/manifest", "is a FIFO, and no file"),
        ("snapshots/[1-9]*-*/*.table", "is a FIFO, and no file"),
        ("snapshots/[1-9]*-*", "is not a directory"),
    ],
)
def test_a_fifo_in_a_repository(admin: Admin, repo: Path, pattern: str, what: str) -> None:
    path = find(repo, pattern)
    shutil.rmtree(path) if path.is_dir() else path.unlink()
    os.mkfifo(path)
    ended = admin("verify-checksums", "--repo", repo, "--format", "json")
    assert ended.code == 5
    assert any(what in one["message"] for one in ended.json["damage"]), ended.out


def test_a_snapshot_without_its_manifest_in_a_repository(admin: Admin, repo: Path) -> None:
    """Bug: one such directory ended the whole report, without a word about the log or other snapshots."""
    manifest = find(repo, "snapshots/[1-9]*-*/manifest")
    manifest.unlink()
    ended = admin("verify-checksums", "--repo", repo, "--format", "json")
    assert ended.code == 5
    [corruption] = ended.json["damage"]
    assert corruption["path"] == str(manifest.parent)
    assert "its manifest is missing" in corruption["message"]
    assert ended.json["scope"]["log"]["files"]
    assert len(ended.json["snapshots"]) == 2


def test_a_repository_that_holds_nothing(admin: Admin, tmp_path: Path) -> None:
    """Bug: a missing mount passed: 0 files, no damage."""
    for below in ("wal", "snapshots"):
        repo = tmp_path / below
        (repo / below).mkdir(parents=True)
        ended = admin("verify-checksums", "--repo", repo)
        assert (ended.code, ended.out) == (10, "")
        assert str(repo / below) in ended.err


def test_a_repository_that_has_lost_the_log_of_its_snapshots(admin: Admin, repo: Path) -> None:
    """Bug: the answer was `no damage`, although a restore to the end is refused."""
    for path in (repo / "wal").iterdir():
        path.unlink()
    ended = admin("verify-checksums", "--repo", repo)
    assert ended.code == 10
    assert "holds no log" in ended.out
    assert "is it mounted" in ended.out
    assert admin("wal-verify", "--repo", repo).code == 10


def test_a_repository_that_cannot_be_restored_to_its_end_fails(admin: Admin, repo: Path) -> None:
    """Bug: the log after the only snapshot was missing, and both commands exited with 0."""
    segments = sorted((repo / "wal").glob("*.wal"))
    newest = int(segments[-1].stem.split("-")[2]) - 1
    for path in segments[:-1]:
        path.unlink()
    for path in (repo / "snapshots").glob("*-*"):
        if int(path.name.split("-")[0]) >= newest or path.name.startswith("0-"):
            shutil.rmtree(path)
    (kept,) = (int(path.name.split("-")[0]) for path in (repo / "snapshots").glob("*-*"))
    wanted = admin("wal-replay", "--repo", repo, "--until", "latest", "--dry-run")
    assert wanted.code == 4
    for name in ("verify-checksums", "wal-verify"):
        ended = admin(name, "--repo", repo)
        assert ended.code == 4 and f"{kept + 1}..{newest}" in ended.out, ended.out


def test_a_gap_in_a_repository(admin: Admin, repo: Path) -> None:
    sorted((repo / "wal").glob("*.wal"))[1].unlink()
    assert admin("verify-checksums", "--repo", repo).code == 4


def test_locations_exclude_each_other(
    admin: Admin, repo: Path, data: Path, kept: Callable[..., Path]
) -> None:
    assert admin("verify-checksums", "--repo", repo, "--data-dir", data).code == 2
    assert admin("verify-checksums", "--repo", repo, "--against", kept("latest")).code == 2


# --- running nodes ------------------------------------------------------------------------------------


@pytest.mark.integration
def test_a_directory_that_a_server_holds(online: Admin, admin: Admin, server: Server, data: Path) -> None:
    online("put", "t", "held", "1")
    held = online("verify-checksums", "--data-dir", server.data, "--format", "json")
    assert (held.code, held.json["in_use_by"]) == (0, server.process.pid)
    assert (
        f"in use by process {server.process.pid}" in online("verify-checksums", "--data-dir", server.data).out
    )
    assert admin("verify-checksums", "--data-dir", data, "--format", "json").json["in_use_by"] is None


def verify_node(admin: Admin, server: Server, *words: Any) -> Any:
    """Run verify-checksums at a node, which reads its own files."""
    return admin("verify-checksums", "--admin", server.admin_url, *words)


@pytest.mark.integration
def test_a_running_node_reads_its_own_files(
    online: Admin, admin: Admin, server: Server, tmp_path: Path
) -> None:
    online("put", "t", "online", "1")
    online("snapshot")
    (tmp_path / "stats").write_text(online("stats", "--format", "json").out)
    ended = verify_node(admin, server, "--content", "--format", "json")
    assert (ended.code, ended.json["damage"]) == (0, [])
    assert ended.json["scope"]["log"]["files"]
    assert ended.json["scope"]["tables"]["bytes"]
    assert len(ended.json["not_read"]) == 1  # the open segment
    stats = json.loads((tmp_path / "stats").read_text())
    assert ended.json["content"]["content_digest"] == stats["content_digest"]
    assert verify_node(admin, server, "--against", tmp_path / "stats").code == 0
    latest = server.data / "raft/snapshots/latest/manifest"
    assert verify_node(admin, server, "--against", latest).code == 0
    online("put", "t", "online", "2")
    assert verify_node(admin, server, "--against", tmp_path / "stats").code == 9
    assert online("verify-checksums", "--data-dir", server.data).code == 0
    assert online("verify-checksums").out.splitlines()[0] == server.admin_url


@pytest.mark.integration
def test_corruption_below_a_running_node(admin: Admin, tmp_path: Path) -> None:
    """A sole voter has no peer that could repair it."""
    server = Server(tmp_path)
    server.start("--bootstrap")
    try:
        for number in range(100):
            assert admin("put", "t", f"k{number}", number, "--admin", server.admin_url).code == 0
        assert admin("snapshot", "--admin", server.admin_url).code == 0
        table = find(server.data, "store/*.table")
        flip(table, 30)
        ended = verify_node(admin, server, "--format", "json")
        assert ended.code == 5
        reported = {one["path"]: one for one in ended.json["damage"]}[str(table)]
        assert (reported["outcome"], reported["offset"]) == ("unrepaired", 8)
        assert reported["remedy"]
        text = verify_node(admin, server).out
        assert "CORRUPT" in text
        assert re.search(r"^since     20\d\d-\S+Z$", text, re.MULTILINE)
    finally:
        server.stop()
    assert verify_node(admin, server).code == 8


@pytest.mark.integration
def test_a_file_that_a_running_node_cant_read(admin: Admin, tmp_path: Path) -> None:
    """Bug: `no damage` and exit 0, although a read had failed and the rest had not been read."""
    server = Server(tmp_path)
    server.start("--bootstrap")
    try:
        assert admin("put", "t", "k", 1, "--admin", server.admin_url).code == 0
        assert admin("snapshot", "--admin", server.admin_url).code == 0
        table = find(server.data, "store/*.table")
        table.rename(tmp_path / "kept")
        table.symlink_to("/proc/self/mem")  # reading it gives EIO: the test needs no broken disk
        ended = verify_node(admin, server)
        assert ended.code == 5
        assert f"{table}: can't be read" in ended.out
        assert "no corruption" not in ended.out
        table.unlink()
        (tmp_path / "kept").rename(table)
        assert verify_node(admin, server).code == 0
    finally:
        server.stop()
