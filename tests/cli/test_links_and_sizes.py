"""What root types does no harm where others have made the files: links that lead out, and sparse files."""

from __future__ import annotations

import shutil
import struct
from pathlib import Path

import pytest

from neumann.env.disk import RealDisk
from neumann.errors import Corrupt
from neumann.format.checksum import crc32c
from neumann.format.table import decode_content
from tests.support.cluster import BIN, Ended, run

pytestmark = pytest.mark.integration

HOLE_BYTES = 3 * 1024**3


def admin(*words: str | Path) -> Ended:
    """neumann-admin with at most 200 MB of memory for data."""
    return run(["bash", "-c", 'ulimit -d 200000; exec "$@"', "-", BIN / "neumann-admin", *words])


@pytest.fixture(scope="module")
def state(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The data directory of a stopped node."""
    directory = tmp_path_factory.mktemp("state") / "data"
    begun = admin("init-cluster", "--bootstrap", "--data-dir", directory, "--node-id", "n1", "--yes")
    assert begun.code == 0, begun.err
    return directory


@pytest.fixture
def data(state: Path, tmp_path: Path) -> Path:
    """A copy of it, as from an unpacked archive."""
    shutil.copytree(state, tmp_path / "data", symlinks=True)
    return tmp_path / "data"


def lead_out(path: Path, outside: Path) -> None:
    """Put a link in place of this file or directory."""
    path.rename(outside)
    path.symlink_to(outside)


@pytest.mark.parametrize("name", ["aside", "raft/wal"])
def test_no_command_changes_what_a_link_leads_to(data: Path, tmp_path: Path, name: str) -> None:
    outside = tmp_path / "outside"
    (data / "aside/old/raft").mkdir(parents=True)
    lead_out(data / name, outside)
    before = sorted(outside.rglob("*"))
    for words in (
        ("rejoin", "--yes"),
        ("init-cluster", "--bootstrap", "--new-timeline", "--node-id", "n1", "--yes"),
        ("aside-delete", "old", "--yes"),
    ):
        refused = admin(*words, "--data-dir", data)
        assert refused.code == 9, refused
        assert f"{data / name} is a link that leads out of {data}" in refused.err
    assert sorted(outside.rglob("*")) == before


def test_a_lock_that_is_a_link_is_not_overwritten(data: Path, tmp_path: Path) -> None:
    """Bug: `lock` emptied the file to which it led."""
    precious = tmp_path / "precious"
    precious.write_text("precious")
    (data / "lock").unlink(missing_ok=True)
    (data / "lock").symlink_to(precious)
    with pytest.raises(Corrupt, match="lock: is a link"):
        RealDisk().lock(str(data / "lock"))
    with pytest.raises(Corrupt, match="lock: is a link"):
        RealDisk().open(str(data / "lock"), write=True)
    assert precious.read_text() == "precious"


def test_a_data_directory_behind_a_link_is_like_any_other(data: Path, tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(data)
    assert (data / "raft/snapshots/latest").is_symlink()
    again = ("init-cluster", "--bootstrap", "--new-timeline", "--node-id", "n1", "--yes")
    begun = admin(*again, "--data-dir", tmp_path / "link")
    assert begun.code == 0, begun
    assert len(list((data / "aside").iterdir())) == 1


def test_a_source_with_links(data: Path, tmp_path: Path) -> None:
    snapshots = data / "raft/snapshots"
    assert admin("verify-checksums", "--snapshot", snapshots / "latest").code == 0
    assert admin("snapshot-list", "--dir", snapshots).code == 0
    (snapshots / "latest/secret.table").symlink_to("/etc/hostname")
    for words in (
        ("verify-checksums", "--snapshot", snapshots / "latest"),
        ("snapshot-list", "--dir", snapshots),
        ("wal-replay", "--wal-dir", data / "raft/wal", "--snapshot-dir", snapshots, "--to", tmp_path / "to"),
    ):
        refused = admin(*words, *(("--until", "latest") if "--to" in words else ()))
        assert refused.code == 9, refused
        assert "secret.table is a link that leads out of" in refused.err


def test_a_sparse_file_takes_no_memory(data: Path) -> None:
    """Bug: a manifest that was a hole of 3 GB took 6.3 GB of memory."""
    [manifest] = data.glob("raft/snapshots/*-*/manifest")
    [segment] = data.glob("raft/wal/*.wal")
    for path in (manifest, data / "raft/vote", segment, data / "raft/identity"):
        with path.open("wb") as file:
            file.truncate(HOLE_BYTES)
        verified = admin("verify-checksums", "--data-dir", data)
        assert verified.code == 5, verified
        assert path.name in verified.out + verified.err
        assert "too many for what it is" in verified.out + verified.err
        path.unlink()


def test_a_blocks_claim_is_checked() -> None:
    """Bug: a block of 20 bytes could ask for 4 GiB."""
    covered = struct.pack("<II", 0x7E000000, 1) + b"\0"
    with pytest.raises(Corrupt, match="2113929216"):
        decode_content(struct.pack("<I", crc32c(covered)) + covered, "x")
