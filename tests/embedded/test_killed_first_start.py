"""A first start that is killed before it uploads any log leaves a timeline without entries."""

from random import Random

import pytest

from neumann.format import names
from tests.campaigns.instances.instance import Instance
from tests.embedded.simulated_app import simulated
from tests.support.polling import until

pytestmark = pytest.mark.integration


@simulated
async def test_the_log_of_the_next_run_restores_without_a_backup(app):
    """Bug: a backup on a retired timeline kept a restore from beginning at the empty state."""
    first = Instance(app.machine, app.bucket, Random(0))
    first.link.slow_uploads = names.SEGMENT
    await until(lambda: any(key.endswith(".history") for key in app.bucket.objects), "the history file")
    first.end()

    # The second run uploads its log, but no backup.
    second = Instance(app.other, app.bucket, Random(1))
    second.link.slow_uploads = "snapshots/"
    assert await second.open() is None
    await second.put("kept", 0)
    assert await second.wait_protected(30) is None
    second.end()

    # The third takes a backup, and is retired.
    app.machine.replace_disk()
    third = await app.open_idle("retired")
    third.end()
    app.bucket.retire([third.timeline])

    assert app.bucket.latest().rows == {"kept"}
