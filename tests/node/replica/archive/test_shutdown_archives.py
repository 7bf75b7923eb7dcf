"""A clean shutdown passes the committed tail of the log to `archive_command`.

The leader first tries to seal the open segment. Without a quorum it cannot, and archives the committed frames
as a *part* file instead. In a command, %p is the path of the file to archive and %f its name. Leaving the
block of `one_node` shuts the node down.
"""

import asyncio
import logging
from dataclasses import replace
from pathlib import Path

import pytest

import neumann
from neumann.backends.directory import DirectoryBackend
from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.log_check import check_log
from neumann.backup.archive.push import push
from neumann.env.disk import RealDisk
from neumann.errors import Corrupt
from neumann.format import names
from neumann.node.replica.archive import archiving
from tests.support.nodes import config_of, configs_of, is_formed, leads, one_node, start, write_rows
from tests.support.polling import until

pytestmark = pytest.mark.integration


def archived_entries(archive):
    """Return the number of client entries in the archive, and check that it has no gap or corruption."""
    report = check_log(Catalog(RealDisk(), str(archive)), bodies=True)
    assert not report.problems
    return sum(run.entries for run in report.ranges)


def copy_without_overwriting(archive):
    """Create the archive directory, and return a command that copies into it but never overwrites a file."""
    archive.mkdir()
    return f"test ! -f {archive}/%f && cp %p {archive}/%f"


def copy_while_mounted(root):
    """Return a new archive directory, a flag file, and a command that copies only while the flag exists."""
    archive, mounted = root / "archive", root / "mounted"
    archive.mkdir()
    mounted.touch()
    return archive, mounted, f"test -e {mounted} && cp %p {archive}/%f"


async def test_a_single_node_seals_and_archives_its_open_segment(tmp_path):
    archive = tmp_path / "archive"
    async with one_node(config_of(tmp_path, archive_command=copy_without_overwriting(archive))) as node:
        await write_rows(node, range(7))

    assert archived_entries(archive) == 7
    assert not list(archive.glob("*.part"))


async def test_each_close_of_an_embedded_store_archives(tmp_path):
    archive = tmp_path / "archive"
    command = copy_without_overwriting(archive)
    counts = []
    for run in range(3):
        async with neumann.open(str(tmp_path / "data"), archive_command=command) as db:
            await db.put("t", str(run), run)
            status = await db.status()
        counts.append(archived_entries(archive))

    assert counts == [1, 2, 3]
    assert (status.verdict, status.leader, status.protection) == ("SAFE", "embedded", None)
    assert [member.role for member in status.members] == ["leader"]


async def test_without_a_quorum_the_tail_goes_out_as_a_part_with_a_new_name_each_time(tmp_path):
    archive = tmp_path / "archive"
    command = copy_without_overwriting(archive)
    configs = [
        replace(config, wal=replace(config.wal, archive_command=command, archive_timeout=600.0))
        for config in configs_of(tmp_path, 3)
    ]

    # Run the cluster twice. The leader stops last, so it has no quorum for a seal.
    for total in (5, 10):
        running = list(await asyncio.gather(*map(start, configs)))
        await until(lambda: is_formed(running), "three voters")  # noqa: B023
        await write_rows(running[0].node, range(total - 5, total))
        for member in sorted(running, key=lambda member: leads(member.node)):
            await member.stop()
        assert archived_entries(archive) == total

    parts = sorted(archive.glob("*.part"))
    assert len(parts) >= 2
    assert all(names.is_tail_name(part.name) for part in parts)

    # Pushing such a part to a repository accepts an intact one, and refuses a truncated one.
    other = tmp_path / "other"
    other.mkdir()
    target = DirectoryBackend(RealDisk(), str(other))
    for path in (*archive.glob("*.history"), parts[-1]):
        assert push(RealDisk(), str(path), target).did == "copied"
    parts[0].write_bytes(parts[0].read_bytes()[:-1])
    with pytest.raises(Corrupt):
        push(RealDisk(), str(parts[0]), target)


async def test_a_shutdown_does_not_replace_an_archived_segment_with_a_corrupt_one(tmp_path):
    """As on a lagging follower, the archive has a segment that the node does not know to be there."""
    archive, mounted, command = copy_while_mounted(tmp_path)
    async with one_node(config_of(tmp_path, archive_command=command)) as node:
        await node.archive_flush()
        mounted.unlink()
        await write_rows(node, range(3))
        await node.snapshot()

        # The archive has an intact copy of the last sealed segment, and the node's own is corrupt.
        segment = node.replica.wal.segments()[-2]
        good = Path(segment.path).read_bytes()
        (archive / segment.name).write_bytes(good)
        Path(segment.path).write_bytes(good[:-1] + bytes([good[-1] ^ 1]))
        status = node.replica.archiving.archiver.status
        await until(lambda: "checksum" in status.last_error, "the archiver finds the corruption")
        mounted.touch()

    assert (archive / segment.name).read_bytes() == good


async def test_the_last_step_of_a_shutdown_replaces_an_interrupted_copy(tmp_path, monkeypatch):
    """The truncated file in the archive is examined after the archiver and its I/O thread have stopped."""
    archive, mounted, command = copy_while_mounted(tmp_path)
    async with one_node(config_of(tmp_path, archive_command=command)) as node:
        await node.archive_flush()
        mounted.unlink()
        await write_rows(node, range(3))
        await node.snapshot()

        # The archive has a truncated copy, and becomes available only for the last step of the shutdown.
        segment = node.replica.wal.segments()[-2]
        (archive / segment.name).write_bytes(Path(segment.path).read_bytes()[:-1])
        finish = node.replica.archiving.finish

        async def mount_and_finish():
            mounted.touch()
            await finish()

        monkeypatch.setattr(node.replica.archiving, "finish", mount_and_finish)

    assert archived_entries(archive) == 3


async def test_a_shutdown_does_not_leave_half_a_segment(tmp_path):
    archive = tmp_path / "archive"
    archive.mkdir()
    # This command writes the first 70 bytes, and the rest 0.3 seconds later.
    command = f"head -c 70 %p > {archive}/%f; sleep 0.3; cp %p {archive}/%f"
    async with one_node(config_of(tmp_path, archive_command=command)) as node:
        await node.archive_flush()
        files_before = len(list(archive.iterdir()))

        # Seal a segment, and shut down in the middle of its copy.
        await node.restore_point("no client wrote here")
        await until(lambda: len(list(archive.iterdir())) > files_before, "the copy has begun")

    assert archived_entries(archive) == 0


@pytest.mark.parametrize("failure", ["exit 1", "sleep 600"])
async def test_a_shutdown_that_cannot_archive_ends_with_a_warning(tmp_path, monkeypatch, caplog, failure):
    monkeypatch.setattr(archiving, "SHUTDOWN_S", 0.6)
    monkeypatch.setattr(archiving, "_FINISH_S", 0.3)
    async with one_node(config_of(tmp_path, archive_command=f"{failure}; : %p")) as node:
        await write_rows(node, range(3))
        await until(lambda: node.replica.state.archiving.on, "archiving is on")

    [warning] = [record for record in caplog.records if record.name == "neumann.replica.archiving"]
    assert warning.levelno == logging.WARNING
    assert node.paths.wal in warning.getMessage()
