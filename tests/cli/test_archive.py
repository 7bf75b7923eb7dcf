"""wal-push, wal-list, wal-verify and wal-search as an operator types them, on a real log's files."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from neumann.env.disk import RealDisk
from neumann.format import command
from neumann.format.frame import Kind
from neumann.format.times import time_text
from tests.backup.archive.restored import restored
from tests.backup.restore.restoring import own
from tests.support.cli import Admin, Server
from tests.support.histories import Cluster, rows_in, segment_files
from tests.support.pushing import make_node

DISK = RealDisk()


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    """Four archived segments with two puts each, and a snapshot directory."""
    fresh = Cluster.fresh(DISK, str(tmp_path), 1)
    for number in range(4):
        fresh.put(f"a{number}", number)
        fresh.put("often", number)
        fresh.seal("point" if number == 1 else "")
    return fresh


def bounds_hold(admin: Admin, cluster: Cluster, window: dict[str, object], beyond: int) -> None:
    """R14: a restore accepts the whole printed window, up to its last index and nanosecond, and nothing
    beyond it."""
    words = ("wal-replay", "--wal-dir", cluster.archive, "--dry-run")
    for flag, bound in (
        ("--until-index", window["first_index"]),
        ("--until-index", window["last_index"]),
        ("--until", window["first_time"]),
        ("--until", window["last_time"]),
    ):
        if bound is not None:
            assert admin(*words, flag, bound).code == 0, (flag, bound)
    last = window["last_index"]
    assert isinstance(last, int)
    assert admin(*words, "--until-index", last + 1).code == beyond


@pytest.mark.integration
def test_what_wal_list_prints_is_what_a_restore_accepts(admin: Admin, cluster: Cluster) -> None:
    (window,) = admin("wal-list", "--wal-dir", cluster.archive, "--format", "json").json["windows"]
    assert (window["first_index"], window["last_index"]) == (0, 12)
    bounds_hold(admin, cluster, window, 3)
    segment_files(cluster.archive)[2].unlink()
    (window,) = admin("wal-list", "--wal-dir", cluster.archive, "--format", "json").json["windows"]
    assert window["last_index"] == 6
    bounds_hold(admin, cluster, window, 4)
    text = admin("wal-list", "--wal-dir", cluster.archive).out
    assert "recoverable  the beginning .. " in text
    assert "PROBLEM" in text
    assert "point" in text


def test_wal_list_shows_all_timelines_and_how_to_restore_a_superseded_one(
    admin: Admin, cluster: Cluster, tmp_path: Path
) -> None:
    """An operator restored too early. The printed command brings the later state back."""
    child = restored(cluster, 4)
    words = ("wal-list", "--wal-dir", cluster.archive)
    left, lives = admin(*words, "--format", "json").json["lines"]
    assert (left["timeline"], lives["timeline"]) == (own(cluster), own(child))
    assert (left["state"], lives["state"]) == ("left", "lives")
    assert (lives["writes"], lives["left_out_since"]) == (1, None)
    (line,) = [line for line in admin(*words).out.splitlines() if line.startswith("superseded")]
    assert left["left_out_since"] in line
    printed = line.partition("neumann-admin restore ")[2].partition(",")[0].split()
    options = ("--wal-dir", cluster.archive, "--to", tmp_path / "r")
    assert admin("restore", *printed, *options).code == 0
    assert rows_in(DISK, f"{tmp_path}/r") == cluster.rows


# --- wal-verify ----------------------------------------------------------------------------------


def test_an_intact_archive_verifies(admin: Admin, cluster: Cluster) -> None:
    ended = admin("wal-verify", "--wal-dir", cluster.archive, "--format", "json")
    assert (ended.code, ended.json["wrong"], ended.json["checked_files"]) == (0, [], 4)
    assert "4 of 4 files" in admin("wal-verify", "--wal-dir", cluster.archive).out


def test_wal_verify_exits_4_for_a_gap_and_names_it(admin: Admin, cluster: Cluster) -> None:
    segment_files(cluster.archive)[1].unlink()
    ended = admin("wal-verify", "--wal-dir", cluster.archive)
    assert ended.code == 4
    assert "4..6" in ended.out


@pytest.mark.parametrize("offset", [20, 70, 130, -1])
def test_wal_verify_exits_5_for_one_flipped_bit(admin: Admin, cluster: Cluster, offset: int) -> None:
    path = segment_files(cluster.archive)[1]
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)
    segment_files(cluster.archive)[2].unlink()
    ended = admin("wal-verify", "--wal-dir", cluster.archive)
    assert ended.code == 5  # corruption counts before the gap that it causes
    assert path.name in ended.out


def test_wal_verify_detects_a_corrupt_body_and_shortens_the_window(admin: Admin, cluster: Cluster) -> None:
    """wal-list reads only headers, so it does not see the corruption. The window of wal-verify has been
    read."""
    path = segment_files(cluster.archive)[2]
    data = bytearray(path.read_bytes())
    offset = data.index(b"a2")
    data[offset] ^= 1
    path.write_bytes(data)
    assert admin("wal-list", "--wal-dir", cluster.archive, "--format", "json").json["wrong"] == []
    verified = admin("wal-verify", "--wal-dir", cluster.archive, "--format", "json")
    assert verified.code == 5
    assert verified.json["windows"][0]["last_index"] == 6
    bounds_hold(admin, cluster, verified.json["windows"][0], 5)


def test_wal_verify_since_reads_bodies_of_newer_files_only(admin: Admin, cluster: Cluster) -> None:
    """pgbackrest#2668, #1032: each verification read everything again."""
    files = segment_files(cluster.archive)
    for path in (files[0], files[3]):
        data = bytearray(path.read_bytes())
        data[data.index(b"often")] ^= 1
        path.write_bytes(data)
    since = time_text(cluster.frames[6].time_ns, 9)
    ended = admin("wal-verify", "--wal-dir", cluster.archive, "--since", since, "--format", "json")
    assert (ended.code, ended.json["checked_files"], len(ended.json["wrong"])) == (5, 2, 1)
    assert files[3].name in ended.json["wrong"][0]
    assert admin("wal-verify", "--wal-dir", cluster.archive, "--since", "yesterday").code == 2


def test_an_empty_directory_fails_verification(admin: Admin, tmp_path: Path, cluster: Cluster) -> None:
    """Bug: a missing mount passed each night: `0 of 0 files read, 0 things wrong`, exit 0."""
    (tmp_path / "unmounted").mkdir()
    for name in ("wal-verify", "wal-search"):
        ended = admin(name, "--wal-dir", tmp_path / "unmounted")
        assert ended.code == 10
        assert "is it mounted?" in ended.err
    for path in segment_files(cluster.archive):
        path.unlink()
    assert admin("wal-verify", "--wal-dir", cluster.archive).code == 10, "nothing can be restored"


def test_two_clusters_and_a_missing_history(admin: Admin, cluster: Cluster, tmp_path: Path) -> None:
    history = next(Path(cluster.archive).glob("*.history"))
    kept = history.read_bytes()
    history.unlink()
    ended = admin("wal-verify", "--wal-dir", cluster.archive)
    assert ended.code == 4
    assert "its history file is missing" in ended.out
    history.write_bytes(kept)
    other = Cluster.fresh(DISK, str(tmp_path / "other"), 2, archive=cluster.archive)
    other.put("x", 1)
    other.seal()
    ended = admin("wal-verify", "--wal-dir", cluster.archive)
    assert ended.code == 6
    assert "files of 2 clusters" in ended.out


# --- wal-search ----------------------------------------------------------------------------------


def search(admin: Admin, cluster: Cluster, *words: object) -> list[tuple[int, str, str]]:
    ended = admin("wal-search", "--wal-dir", cluster.archive, *words, "--format", "json")
    assert ended.code == 0, ended.err
    return [(e["index"], e["op"], e["key"]) for e in ended.json["entries"]]


def harm(cluster: Cluster) -> int:
    """Write a batch that deletes the row `often` among others, and a conditional delete. Returns the index of
    the batch."""
    rows = [(command.DELETE, "t", key, None, None) for key in ("a0", "often", "a1")]
    batch = command.encode_batch([*rows, (command.PUT, "u", "often", None, command.pack_value(1))])
    frame = cluster.write(Kind.DATA, [command.encode_put("t", "x", command.pack_value(0)), batch])
    cluster.write(Kind.DATA, [command.encode_delete("t", "often", (command.REVISION, 3))])
    cluster.seal()
    return frame.last


def test_wal_search_finds_the_entry_that_deleted_a_row(admin: Admin, cluster: Cluster) -> None:
    index = harm(cluster)
    assert search(admin, cluster, "--table", "t", "--key", "often", "--op", "delete") == [
        (index, "delete", "often"),
        (index + 1, "delete", "often"),
    ]
    assert search(admin, cluster, "--table", "u") == [(index, "put", "often")]
    assert [entry[0] for entry in search(admin, cluster, "--key", "often")] == [2, 5, 8, 11, index, index + 1]
    text = admin("wal-search", "--wal-dir", cluster.archive, "--table", "t", "--op", "delete").out
    assert "3 of 4 rows of a batch" in text
    assert "conditional" in text
    back = ("wal-replay", "--wal-dir", cluster.archive, "--until-index", index, "--exclusive", "--dry-run")
    assert "batch of 4 rows" in admin(*back, "--format", "json").json["plan"]["not_taken"]["what"]
    assert re.search(rf"first: .*delete .* \(index {index}\)", admin(*back).out)


def test_wal_search_by_time_and_limit(admin: Admin, cluster: Cluster) -> None:
    times = [time_text(frame.time_ns, 9) for frame in cluster.frames]
    window = ("--from", times[3], "--to", times[7])
    assert [entry[0] for entry in search(admin, cluster, *window)] == [4, 5, 7, 8]
    limited = admin("wal-search", "--wal-dir", cluster.archive, "--limit", 3, "--format", "json").json
    assert len(limited["entries"]) == 3
    assert limited["more"] is True
    assert "there are more" in admin("wal-search", "--wal-dir", cluster.archive, "--limit", 3).out
    assert "nothing found" in admin("wal-search", "--wal-dir", cluster.archive, "--key", "none").out
    assert admin("wal-search", "--wal-dir", cluster.archive, "--op", "drop").code == 2


def test_wal_search_reports_what_it_could_not_read(admin: Admin, cluster: Cluster) -> None:
    files = segment_files(cluster.archive)
    files[1].unlink()
    ended = admin("wal-search", "--wal-dir", cluster.archive, "--key", "often", "--format", "json")
    assert ended.code == 4
    assert len(ended.json["entries"]) == 3
    assert "4..6" in ended.json["wrong"][0]
    files[2].write_bytes(files[2].read_bytes()[:-1])
    assert admin("wal-search", "--wal-dir", cluster.archive, "--key", "often").code == 5


# --- wal-push ------------------------------------------------------------------------------------


def test_wal_push_and_its_refusals(admin: Admin, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = make_node(DISK, str(tmp_path / "node"))
    other = make_node(DISK, str(tmp_path / "other"), seed=2)
    archive = tmp_path / "archive"
    archive.mkdir()
    refused = admin("wal-push", node.segments[0], archive)
    assert refused.code == 9
    assert "is it mounted?" in refused.err
    assert refused.err.count("\n") == 1
    monkeypatch.chdir(tmp_path)
    assert admin("wal-push", node.history_path, "archive").code == 0
    first = admin("wal-push", node.segments[0], archive, "--format", "json")
    assert (first.code, first.json["did"]) == (0, "copied")
    assert admin("wal-push", node.segments[0], archive).out.endswith("there\n")
    assert admin("wal-push", other.history_path, archive).code == 6
    (archive / Path(node.segments[1]).name).write_bytes(b"other bytes")
    assert admin("wal-push", node.segments[1], archive).code == 9
    assert admin("wal-push", node.segments[0], tmp_path / "nowhere").code == 10
    assert admin("wal-push", node.segments[0], "ftp://backup/archive").code == 2
    refused = admin("wal-push", "--begin", node.segments[0], tmp_path / "new/wal")
    assert refused.code == 9
    assert f"wal-push --create {node.history_path}" in refused.err
    assert not (tmp_path / "new").exists()
    assert admin("wal-push", "--begin", node.history_path, tmp_path / "new/wal").code == 0
    assert admin("wal-push", "--begin", node.segments[0], tmp_path / "new/wal").code == 0
    assert admin("wal-push", tmp_path / "x.wal", archive).code == 2


# --- asking the leader ---------------------------------------------------------------------------


@pytest.mark.integration
def test_archive_check_reads_back_what_was_archived(online: Admin, server: Server, tmp_path: Path) -> None:
    assert online("cluster-status", "--wait", "10", "--for", "healthy").code == 0
    assert online("put", "t", "k", "1").code == 0
    believed = online("archive-check", "--timeout", "20")
    assert believed.code == 0
    assert "not read back" in believed.out
    done = online("archive-check", "--wal-dir", server.archive, "--format", "json")
    assert done.code == 0, done.err
    assert Path(done.json["read_back"]["path"]).parent == server.archive
    assert "read back" in online("archive-check", "--wal-dir", server.archive).out
    elsewhere = online("archive-check", "--wal-dir", tmp_path)
    assert elsewhere.code == 4
    assert "is not there" in elsewhere.err
    assert online("archive-check", "--wal-dir", tmp_path / "nowhere").code == 10


def test_archiving_does_not_begin_in_another_clusters_archive(
    online: Admin, server: Server, tmp_path: Path
) -> None:
    """The settings of a restored copy of production still name production's archive."""
    assert online("cluster-status", "--wait", "10", "--for", "healthy").code == 0
    other = Cluster.fresh(DISK, str(tmp_path / "other"), 2)
    listed = ("wal-list", "--wal-dir", server.archive, "--format", "json")
    points = online(*listed).json["restore_points"]
    refused = online("archive-check", "--begin", "--wal-dir", other.archive)
    assert refused.code == 6
    assert other.manifest.history.cluster_id.hex() in refused.err
    assert online(*listed).json["restore_points"] == points, "nothing was asked of the node"
    assert online("archive-check", "--begin", "--wal-dir", server.archive).code == 0


@pytest.mark.integration
def test_archive_stop_is_refused_while_a_command_is_set(online: Admin) -> None:
    assert online("archive-stop").code == 2
    refused = online("archive-stop", "--reason", "why not", "--yes")
    assert refused.code == 9
    assert "would restart" in refused.err
