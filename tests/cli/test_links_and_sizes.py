"""Commands that root runs on other people's files follow no link out of the directory, and bound memory.

Such files may come from an unpacked archive, with symbolic links to any path and huge sparse files.
"""

import shutil
import struct
from pathlib import Path

import pytest

from neumann.env.disk import RealDisk
from neumann.errors import Corrupt, RefusedByState
from neumann.format.checksum import crc32c
from neumann.format.table import decode_content
from tests.support.cli import Admin, run_admin
from tests.support.cluster import BIN, CommandResult, run

pytestmark = pytest.mark.integration

HOLE_BYTES = 3 * 1024**3


def admin_in_200_mb(*words: str | Path) -> CommandResult:
    """Run `neumann-admin` in a new process, with at most 200 MB of memory for data."""
    return run(["bash", "-c", 'ulimit -d 200000; exec "$@"', "-", BIN / "neumann-admin", *words])


@pytest.fixture(scope="module")
def state(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The data directory of a stopped node."""
    directory = tmp_path_factory.mktemp("state") / "data"
    words = "init-cluster", "--bootstrap", "--allow-empty", "--node-id", "n1", "--yes"
    initialized = run_admin((*words, "--data-dir", directory), {}, pytest.MonkeyPatch())
    assert initialized.code == 0, initialized.err
    return directory


@pytest.fixture
def data(state: Path, tmp_path: Path) -> Path:
    """The test's own copy of that directory."""
    shutil.copytree(state, tmp_path / "data", symlinks=True)
    return tmp_path / "data"


def replace_with_link(path: Path, outside: Path) -> None:
    """Move a file or directory to `outside`, and leave a link to it in its place."""
    path.rename(outside)
    path.symlink_to(outside)


@pytest.mark.parametrize("name", ["aside", "raft/wal"])
def test_no_command_changes_what_a_link_leads_to(admin: Admin, data: Path, tmp_path: Path, name: str) -> None:
    outside = tmp_path / "outside"
    (data / "aside/old/raft").mkdir(parents=True)
    replace_with_link(data / name, outside)
    before = sorted(outside.rglob("*"))

    for words in (
        ("rejoin", "--yes"),
        ("init-cluster", "--bootstrap", "--new-timeline", "--node-id", "n1", "--yes"),
        ("aside-delete", "old", "--yes"),
    ):
        refused = admin(*words, "--data-dir", data)
        assert refused.code == RefusedByState.exit_code, refused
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


def test_a_data_directory_behind_a_link_is_like_any_other(admin: Admin, data: Path, tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(data)
    assert (data / "raft/snapshots/latest").is_symlink()

    again = ("init-cluster", "--bootstrap", "--new-timeline", "--node-id", "n1", "--yes")
    initialized = admin(*again, "--data-dir", tmp_path / "link")

    assert initialized.code == 0, initialized
    assert len(list((data / "aside").iterdir())) == 1


def test_a_source_with_links(admin: Admin, data: Path, tmp_path: Path) -> None:
    snapshots = data / "raft/snapshots"
    assert admin("verify-checksums", "--snapshot", snapshots / "latest").code == 0
    assert admin("snapshot-list", "--dir", snapshots).code == 0

    (snapshots / "latest/secret.table").symlink_to("/etc/hostname")
    restore = ("wal-replay", "--wal-dir", data / "raft/wal", "--snapshot-dir", snapshots)
    for words in (
        ("verify-checksums", "--snapshot", snapshots / "latest"),
        ("snapshot-list", "--dir", snapshots),
        (*restore, "--to", tmp_path / "to", "--until", "latest"),
    ):
        refused = admin(*words)
        assert refused.code == RefusedByState.exit_code, refused
        assert "secret.table is a link that leads out of" in refused.err


def test_a_sparse_file_takes_no_memory(data: Path) -> None:
    """Bug: a manifest that was a hole of 3 GB took 6.3 GB of memory."""
    [manifest] = data.glob("raft/snapshots/*-*/manifest")
    [segment] = data.glob("raft/wal/*.wal")
    for path in (manifest, data / "raft/vote", segment, data / "raft/identity"):
        with path.open("wb") as file:
            file.truncate(HOLE_BYTES)

        verified = admin_in_200_mb("verify-checksums", "--data-dir", data)
        assert verified.code == Corrupt.exit_code, verified
        assert path.name in verified.out + verified.err
        assert "too many for what it is" in verified.out + verified.err
        path.unlink()


def test_a_blocks_claim_is_checked() -> None:
    """Bug: a block of 20 bytes could ask for 4 GiB."""
    claimed_bytes = 0x7E000000
    body = struct.pack("<II", claimed_bytes, 1) + b"\0"
    block_with_valid_checksum = struct.pack("<I", crc32c(body)) + body

    with pytest.raises(Corrupt, match=str(claimed_bytes)):
        decode_content(block_with_valid_checksum, "x")
