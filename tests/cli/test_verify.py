"""`verify-checksums` finds corruption in a data directory, a snapshot, a repository or a running node.

`admin(*words)` runs `neumann-admin`, and returns the exit `code`, the standard output `out` and the standard
error `err`. `data` and `archive` are the test's own copies of the files of a stopped server. It wrote ten
rows, and took snapshots after the third and the seventh. `flip(path, offset)` inverts one bit of a file.

In the JSON report, "damage" lists the corrupt files, and "scope" counts what was read.
"""

import json
import os
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from neumann.env.disk import RealDisk
from neumann.errors import ArchiveGap, BadInput, Corrupt, NotFound, RefusedByState, Unavailable
from neumann.format.names import Paths
from neumann.node.lifecycle import seen_rivals
from neumann.storage.store.manifests import load_newest, write_manifest
from tests.support.bits import flip
from tests.support.cli import Admin, Server, contents_of, find

SECOND_SLOT = 4096  # The vote file and the sync mark have two slots each.
SEGMENT_HEADER_BYTES = 64
ROWS_IN_LATEST_SNAPSHOT = 7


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
        ("raft/vote", SECOND_SLOT + 20),
        ("raft/sync-mark", SECOND_SLOT + 20),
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
    before = contents_of(data)

    ended = admin("verify-checksums", "--data-dir", data, "--format", "json")

    assert ended.code == Corrupt.exit_code
    reported_paths = {corruption["path"] for corruption in ended.json["damage"]}
    assert reported_paths & {str(path), str(path.parent)}
    assert all(corruption["remedy"] for corruption in ended.json["damage"])
    assert "CORRUPT" in admin("verify-checksums", "--data-dir", data).out
    assert contents_of(data) == before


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

    assert ended.code == Corrupt.exit_code
    assert any(
        f"{path}: is a FIFO, and no file" in corruption["message"] for corruption in ended.json["damage"]
    )


def test_a_corrupt_record_of_rivals_is_found(admin: Admin, data: Path) -> None:
    """Bug: the check passed, although that file refuses a start with `restore_if_missing`."""
    paths = Paths(str(data))
    seen_rivals.record(RealDisk(), paths, ["a timeline"])
    assert admin("verify-checksums", "--data-dir", data).code == 0
    flip(Path(paths.rivals), 10)

    ended = admin("verify-checksums", "--data-dir", data, "--format", "json")

    assert ended.code == Corrupt.exit_code
    [corruption] = ended.json["damage"]
    assert corruption["path"] == paths.rivals
    assert corruption["remedy"].endswith(f"rm {paths.rivals}")


def test_corruption_in_the_log_names_offset_and_entries(admin: Admin, data: Path) -> None:
    path = find(data, "raft/wal/*.wal")
    flip(path, path.stat().st_size - 1)

    corruption = admin("verify-checksums", "--data-dir", data, "--format", "json").json["damage"]

    assert corruption[0]["path"] == str(path)
    assert corruption[0]["offset"] > SEGMENT_HEADER_BYTES
    assert corruption[0]["first_index"] > 1


def test_missing_and_short_files_are_found(admin: Admin, data: Path) -> None:
    segments = sorted((data / "raft/wal").glob("*.wal"))
    segments[1].unlink()

    # The segment after the missing one is reported.
    [corruption] = admin("verify-checksums", "--data-dir", data, "--format", "json").json["damage"]
    assert corruption["path"] == str(segments[2])
    assert "continues entry" in corruption["message"]

    segments[2].write_bytes(segments[2].read_bytes()[:-10])
    assert admin("verify-checksums", "--data-dir", data).code == Corrupt.exit_code


def test_a_log_that_ends_below_the_sync_mark_is_corruption(admin: Admin, data: Path) -> None:
    """Without its open segment a log looks like a shorter one; no checksum shows that."""
    sorted((data / "raft/wal").glob("*.wal"))[-1].unlink()

    ended = admin("verify-checksums", "--data-dir", data)
    assert ended.code == Corrupt.exit_code
    assert "sync mark" in ended.out


def test_a_table_that_is_missing(admin: Admin, data: Path) -> None:
    find(data, "store/*.table").unlink()

    ended = admin("verify-checksums", "--data-dir", data)
    assert ended.code == Corrupt.exit_code
    assert "is missing" in ended.out


def test_a_snapshot_somewhere_else(admin: Admin, data: Path, tmp_path: Path) -> None:
    copy = Path(shutil.copytree((data / "raft/snapshots/latest").resolve(), tmp_path / "copy"))
    assert admin("verify-checksums", "--snapshot", copy).code == 0

    flip(find(copy, "*.table"), 30)
    assert admin("verify-checksums", "--snapshot", copy).code == Corrupt.exit_code

    assert admin("verify-checksums", "--snapshot", tmp_path / "nowhere").code == NotFound.exit_code


def test_a_directory_without_state(admin: Admin, tmp_path: Path) -> None:
    assert admin("verify-checksums", "--data-dir", tmp_path).code == NotFound.exit_code
    assert admin("verify-checksums", "--data-dir", tmp_path / "nowhere").code == NotFound.exit_code


def test_unread_files_are_named(admin: Admin, data: Path) -> None:
    (data / "aside/2024-01-15T103000Z").mkdir(parents=True)
    (data / "store/notes.txt").write_text("not ours")

    unread = admin("verify-checksums", "--data-dir", data, "--format", "json").json["not_read"]
    assert [line.split(":")[0] for line in unread] == [f"{data}/aside", f"{data}/store/notes.txt"]
    assert "not read  " in admin("verify-checksums", "--data-dir", data).out


# --- --content and --against --------------------------------------------------------------------------
# --content adds a digest of the rows to the report. --against compares with a saved report or a manifest.


@pytest.fixture
def save_report(admin: Admin, data: Path, tmp_path: Path) -> Callable[..., Path]:
    """`save_report("latest")` saves the output of --content for that snapshot, and returns the file."""

    def save(snapshot: str) -> Path:
        ended = admin(
            "verify-checksums",
            *("--snapshot", data / "raft/snapshots" / snapshot, "--content", "--format", "json"),
        )
        path = tmp_path / f"{snapshot}.json"
        path.write_text(ended.out)
        return path

    return save


def older_snapshot_id(data: Path) -> str:
    """Return the id of a snapshot that is not the newest."""
    latest = (data / "raft/snapshots/latest").resolve().name
    return next(
        path.name for path in sorted((data / "raft/snapshots").glob("[0-9]*-*")) if path.name != latest
    )


def drop_newest_table_file(data: Path) -> None:
    """Remove the newest table file from the manifest. Rows are lost, but every checksum stays valid."""
    store = Paths(str(data)).store
    manifest = load_newest(RealDisk(), store)
    assert manifest is not None
    write_manifest(RealDisk(), store, manifest._replace(tables=manifest.tables[1:]))


def test_rows_are_the_same_wherever_they_are_read(
    admin: Admin, data: Path, save_report: Callable[..., Path]
) -> None:
    file = save_report("latest")
    content = json.loads(file.read_text())["content"]

    ended = admin("verify-checksums", "--data-dir", data, "--content", "--format", "json")
    assert ended.code == 0
    assert ended.json["content"] == content
    assert content["rows"] == ROWS_IN_LATEST_SNAPSHOT

    for source in (("--data-dir", data), ("--snapshot", data / "raft/snapshots/latest")):
        compared = admin("verify-checksums", *source, "--against", file)
        assert compared.code == 0, compared.err
        assert f"{ROWS_IN_LATEST_SNAPSHOT} rows as of index {content['index']}" in compared.out


def test_other_rows_at_the_same_index_are_corruption_that_checksums_miss(
    admin: Admin, data: Path, save_report: Callable[..., Path]
) -> None:
    file = save_report("latest")
    manifest = data / "raft/snapshots/latest/manifest"
    assert admin("verify-checksums", "--data-dir", data, "--against", manifest).code == 0

    # The checksums do not show that rows are lost.
    drop_newest_table_file(data)
    assert admin("verify-checksums", "--data-dir", data).code == 0

    # The comparison with the saved report shows it, and so does that with the manifest.
    against_report = admin("verify-checksums", "--data-dir", data, "--against", file)
    assert against_report.code == Corrupt.exit_code
    assert f"{ROWS_IN_LATEST_SNAPSHOT} rows" in against_report.err
    assert against_report.err.count("\n") == 1
    against_manifest = admin("verify-checksums", "--data-dir", data, "--against", manifest)
    assert against_manifest.code == Corrupt.exit_code
    assert "layout digest" in against_manifest.err


def test_another_index_cannot_be_compared(admin: Admin, data: Path, save_report: Callable[..., Path]) -> None:
    refused = admin("verify-checksums", "--data-dir", data, "--against", save_report(older_snapshot_id(data)))
    assert refused.code == RefusedByState.exit_code
    assert "different points in time" in refused.err

    latest = data / "raft/snapshots/latest"
    manifest = data / "raft/snapshots" / older_snapshot_id(data) / "manifest"
    missing = admin("verify-checksums", "--snapshot", latest, "--against", manifest)
    assert missing.code == NotFound.exit_code
    assert latest.resolve().name in missing.err


@pytest.mark.parametrize("content", [b"hello", b"{}", b"[1]", b'{"index": 7, "content_digest": "x"}'])
def test_a_kept_file_that_names_no_state(admin: Admin, data: Path, tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "kept"
    file.write_bytes(content)

    assert admin("verify-checksums", "--data-dir", data, "--against", file).code == BadInput.exit_code
    assert (
        admin("verify-checksums", "--data-dir", data, "--against", tmp_path / "nowhere").code
        == NotFound.exit_code
    )


def test_a_kept_manifest_that_is_corrupt(admin: Admin, data: Path, tmp_path: Path) -> None:
    file = Path(shutil.copy(data / "raft/snapshots/latest/manifest", tmp_path / "manifest"))
    flip(file, 40)

    ended = admin("verify-checksums", "--data-dir", data, "--against", file)

    assert ended.code == Corrupt.exit_code
    assert ended.out == ""
    assert str(file) in ended.err


def test_a_restore_is_compared_with_its_report_and_its_source(
    admin: Admin, archive: Path, tmp_path: Path, save_report: Callable[..., Path]
) -> None:
    # Restore to the index of the latest snapshot.
    file = save_report("latest")
    index = json.loads(file.read_text())["content"]["index"]
    target = tmp_path / "restored"
    report = tmp_path / "report.json"
    done = admin(
        "wal-replay",
        *("--wal-dir", archive, "--until-index", index, "--node-id", "n1", "--data-dir", target),
        *("--format", "json"),
    )
    assert done.code == 0, done.err
    report.write_text(done.out)

    # The result matches the report of the snapshot, and that of the restore.
    for reference in (file, report):
        assert admin("verify-checksums", "--data-dir", target, "--against", reference).code == 0

    # Without --against, --content compares with what the restore has noted in raft/restored.
    drop_newest_table_file(target)
    assert admin("verify-checksums", "--data-dir", target).code == 0
    content_check = admin("verify-checksums", "--data-dir", target, "--content")
    assert content_check.code == Corrupt.exit_code
    assert "raft/restored" in content_check.out
    assert "restore --again" in content_check.out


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
    rows_per_snapshot = [snapshot["content"]["rows"] for snapshot in ended.json["snapshots"]]
    assert rows_per_snapshot == [ROWS_IN_LATEST_SNAPSHOT, 3, 0]
    assert ended.json["damage"] == ended.json["problems"] == []


@pytest.mark.parametrize("pattern", ["wal/*.wal", "snapshots/*-*/*.table", "snapshots/*-*/manifest"])
def test_corruption_in_a_repository(admin: Admin, repo: Path, pattern: str) -> None:
    flip(find(repo, pattern), 40)

    ended = admin("verify-checksums", "--repo", repo, "--format", "json")

    assert ended.code == Corrupt.exit_code
    assert ended.json["damage"]
    assert all(corruption["remedy"] for corruption in ended.json["damage"])
    assert "PROBLEM" in admin("verify-checksums", "--repo", repo).out


@pytest.mark.parametrize(
    ("pattern", "message"),
    [
        ("wal/*.wal", "is a FIFO, and no file"),
        ("wal/*.history", "is a FIFO, and no file"),
        ("snapshots/*-*/manifest", "is a FIFO, and no file"),
        ("snapshots/[1-9]*-*/*.table", "is a FIFO, and no file"),
        ("snapshots/[1-9]*-*", "is not a directory"),
    ],
)
def test_a_fifo_in_a_repository(admin: Admin, repo: Path, pattern: str, message: str) -> None:
    path = find(repo, pattern)
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()
    os.mkfifo(path)

    ended = admin("verify-checksums", "--repo", repo, "--format", "json")

    assert ended.code == Corrupt.exit_code
    assert any(message in corruption["message"] for corruption in ended.json["damage"]), ended.out


def test_a_snapshot_without_its_manifest_in_a_repository(admin: Admin, repo: Path) -> None:
    """Bug: one such directory ended the whole report, without a word about the log or other snapshots."""
    manifest = find(repo, "snapshots/[1-9]*-*/manifest")
    manifest.unlink()

    ended = admin("verify-checksums", "--repo", repo, "--format", "json")

    assert ended.code == Corrupt.exit_code
    [corruption] = ended.json["damage"]
    assert corruption["path"] == str(manifest.parent)
    assert "its manifest is missing" in corruption["message"]
    assert ended.json["scope"]["log"]["files"]
    assert len(ended.json["snapshots"]) == 2


def test_a_repository_that_holds_nothing(admin: Admin, tmp_path: Path) -> None:
    """Bug: a missing mount passed: 0 files, no damage."""
    for subdirectory in ("wal", "snapshots"):
        repo = tmp_path / subdirectory
        (repo / subdirectory).mkdir(parents=True)
        ended = admin("verify-checksums", "--repo", repo)
        assert ended.code == NotFound.exit_code
        assert ended.out == ""
        assert str(repo / subdirectory) in ended.err


def test_a_repository_that_has_lost_the_log_of_its_snapshots(admin: Admin, repo: Path) -> None:
    """Bug: the answer was `no damage`, although a restore to the end is refused."""
    for path in (repo / "wal").iterdir():
        path.unlink()

    ended = admin("verify-checksums", "--repo", repo)

    assert ended.code == NotFound.exit_code
    assert "holds no log" in ended.out
    assert "is it mounted" in ended.out
    assert admin("wal-verify", "--repo", repo).code == NotFound.exit_code


def test_a_repository_that_cannot_be_restored_to_its_end_fails(admin: Admin, repo: Path) -> None:
    """Bug: the log after the only snapshot was missing, and both commands exited with 0."""

    def index_of(snapshot: Path) -> int:
        return int(snapshot.name.split("-")[0])

    # Keep only the last segment.
    *earlier_segments, last_segment = sorted((repo / "wal").glob("*.wal"))
    last_missing_index = int(last_segment.stem.split("-")[2]) - 1
    for path in earlier_segments:
        path.unlink()

    # Keep only a snapshot that lies before the end of the missing log.
    for path in (repo / "snapshots").glob("*-*"):
        if index_of(path) >= last_missing_index or index_of(path) == 0:
            shutil.rmtree(path)
    [snapshot] = (repo / "snapshots").glob("*-*")
    gap = f"{index_of(snapshot) + 1}..{last_missing_index}"

    assert admin("wal-replay", "--repo", repo, "--until", "latest", "--dry-run").code == ArchiveGap.exit_code
    for name in ("verify-checksums", "wal-verify"):
        ended = admin(name, "--repo", repo)
        assert ended.code == ArchiveGap.exit_code, ended.out
        assert gap in ended.out, ended.out


def test_a_gap_in_a_repository(admin: Admin, repo: Path) -> None:
    sorted((repo / "wal").glob("*.wal"))[1].unlink()
    assert admin("verify-checksums", "--repo", repo).code == ArchiveGap.exit_code


def test_locations_exclude_each_other(
    admin: Admin, repo: Path, data: Path, save_report: Callable[..., Path]
) -> None:
    assert admin("verify-checksums", "--repo", repo, "--data-dir", data).code == BadInput.exit_code
    assert (
        admin("verify-checksums", "--repo", repo, "--against", save_report("latest")).code
        == BadInput.exit_code
    )


# --- running nodes ------------------------------------------------------------------------------------


@pytest.mark.integration
def test_a_directory_that_a_server_holds(online: Admin, admin: Admin, server: Server, data: Path) -> None:
    online("put", "t", "held", "1")

    held = online("verify-checksums", "--data-dir", server.data, "--format", "json")
    assert held.code == 0
    assert held.json["in_use_by"] == server.process.pid
    text = online("verify-checksums", "--data-dir", server.data).out
    assert f"in use by process {server.process.pid}" in text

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

    # The node reads all but its open segment, and has the same digest as in its statistics.
    ended = verify_node(admin, server, "--content", "--format", "json")
    assert ended.code == 0
    assert ended.json["damage"] == []
    assert ended.json["scope"]["log"]["files"]
    assert ended.json["scope"]["tables"]["bytes"]
    assert len(ended.json["not_read"]) == 1  # the open segment
    stats = json.loads((tmp_path / "stats").read_text())
    assert ended.json["content"]["content_digest"] == stats["content_digest"]

    # The saved statistics and the manifest can be compared, until the next write.
    assert verify_node(admin, server, "--against", tmp_path / "stats").code == 0
    latest = server.data / "raft/snapshots/latest/manifest"
    assert verify_node(admin, server, "--against", latest).code == 0
    online("put", "t", "online", "2")
    assert verify_node(admin, server, "--against", tmp_path / "stats").code == RefusedByState.exit_code

    assert online("verify-checksums", "--data-dir", server.data).code == 0
    assert online("verify-checksums").out.splitlines()[0] == server.admin_url


@pytest.mark.integration
def test_corruption_below_a_running_node(admin: Admin, tmp_path: Path) -> None:
    """A sole voter has no peer that could repair it."""
    server = Server(tmp_path)
    server.start("--bootstrap")
    try:
        puts = [{"put": {"table": "t", "key": f"k{number}", "value": number}} for number in range(100)]
        server.must_request("POST", "/kv", {"ops": puts})
        assert admin("snapshot", "--admin", server.admin_url).code == 0

        # Corrupt a table file.
        table = find(server.data, "store/*.table")
        flip(table, 30)
        ended = verify_node(admin, server, "--format", "json")

        assert ended.code == Corrupt.exit_code
        reported = {corruption["path"]: corruption for corruption in ended.json["damage"]}[str(table)]
        assert (reported["outcome"], reported["offset"]) == ("unrepaired", 8)
        assert reported["remedy"]
        text = verify_node(admin, server).out
        assert "CORRUPT" in text
        assert re.search(r"^since     20\d\d-\S+Z$", text, re.MULTILINE)
    finally:
        server.stop()

    assert verify_node(admin, server).code == Unavailable.exit_code


@pytest.mark.integration
def test_a_file_that_a_running_node_cant_read(admin: Admin, tmp_path: Path) -> None:
    """Bug: `no damage` and exit 0, although a read had failed and the rest had not been read."""
    server = Server(tmp_path)
    server.start("--bootstrap")
    try:
        assert admin("put", "t", "k", 1, "--admin", server.admin_url).code == 0
        assert admin("snapshot", "--admin", server.admin_url).code == 0

        # Make a table file unreadable.
        table = find(server.data, "store/*.table")
        table.rename(tmp_path / "kept")
        table.symlink_to("/proc/self/mem")  # reading it gives EIO: the test needs no broken disk
        ended = verify_node(admin, server)
        assert ended.code == Corrupt.exit_code
        assert f"{table}: can't be read" in ended.out
        assert "no corruption" not in ended.out

        # With the file back in place, the check passes.
        table.unlink()
        (tmp_path / "kept").rename(table)
        assert verify_node(admin, server).code == 0
    finally:
        server.stop()
