"""The leader records the end of its log often enough for a restore to notice its loss, in virtual time."""

import asyncio
from dataclasses import replace

import pytest

from neumann.backup.archive.targets import LATEST
from neumann.errors import ArchiveGap
from neumann.format import names
from neumann.node.protection.probe import _is_save_due
from tests.campaigns.protection.world import restore_target
from tests.node.protection.simulated import simulated

LOG_FILES = names.SEGMENT, names.PART


@pytest.mark.parametrize(
    ("archive_timeout", "segments"),
    [(1, 5), (60, 5), (90, 3), (120, 2), (240, 1), (300, 1), (3600, 1), (0, 1)],
)
def test_longer_segments_are_recorded_after_fewer_of_them(archive_timeout, segments):
    due = [unsaved for unsaved in range(10) if _is_save_due(unsaved, archive_timeout)]
    assert due == list(range(segments, 10))


@pytest.mark.integration
@simulated
async def test_a_restore_notices_the_loss_of_seven_minutes_of_long_segments(it):
    """Bug: the record was written after five segments, however long each of them was."""
    [host] = it.create_hosts()
    wal = replace(host.config.wal, archive_timeout=300.0, segment_bytes_max=2**18)
    host.config = replace(host.config, wal=wal, snapshot=type(host.config.snapshot)())
    await host.boot()
    await asyncio.sleep(30)
    await it.until_safe()
    earlier = set(it.keys(LOG_FILES))
    for _ in range(14):
        await it.world.write()
        await asyncio.sleep(30)
    assert not await it.steps()
    assert it.is_uploaded()

    for key in set(it.keys(LOG_FILES)) - earlier:
        del it.world.storage.objects[key]
    with pytest.raises(ArchiveGap) as refused:
        restore_target(*it.world.direct(is_copy=True), LATEST, "")
    assert refused.value.detail["reason"] == "lost_end"
