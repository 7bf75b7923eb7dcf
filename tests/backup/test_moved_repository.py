"""Moving an intact repository to another disk raises no alarm.

`Months` builds a repository with a daily backup and log. `@simulated` runs a test with a simulated cluster,
whose repository is in memory, on a simulated clock.
"""

import asyncio
from unittest import mock

import pytest

from neumann import Repository
from tests.node.protection.simulated import simulated
from tests.support.memory_backend import FILE_SYSTEM, MemoryBackend
from tests.support.months import Months


def test_the_attribute_files_of_macos_are_ignored(tmp_path):
    months = Months(tmp_path)
    months.pass_days(1)
    repository = Repository(months.path)
    assert repository.verify().ok

    for path in list(months.path.rglob("*")):
        path.with_name(f"._{path.name}").write_bytes(b"\0\5\26\7")  # the magic number of AppleDouble

    assert repository.verify().ok
    assert not repository.expire(confirm=True).held


@pytest.mark.integration
@simulated
async def test_moved_files_are_checked_and_not_called_unrestorable(cluster):
    await cluster.start(FILE_SYSTEM)
    await cluster.segments(1)
    host = cluster.world.leader()
    await host.process.call(host.node.admin.run("backup_now"))
    await asyncio.sleep(20)
    await host.stop()
    checks = {key for key in cluster.keys(".json") if "/check/" in key}
    entry_of = MemoryBackend._entry

    def moved(backend, key):
        """Report another version of each file, as a move to another disk would."""
        entry = entry_of(backend, key)
        return entry._replace(version=f"moved {entry.version}")

    with mock.patch.object(MemoryBackend, "_entry", moved):
        await host.boot()
        for _ in range(200):  # for ten seconds
            await asyncio.sleep(0.05)
            assert not host.node.gauges().get("archive_broken")
        await cluster.until_safe()

    # The leader has verified the backup again.
    assert checks < {key for key in cluster.keys(".json") if "/check/" in key}
