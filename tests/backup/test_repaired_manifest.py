"""The record of a check names no timeline if the backup's manifest could not be read.

Once the manifest is repaired, that record must not look like one of another cluster. `Months` builds a
repository with a daily backup and log.
"""

from pathlib import Path

import pytest

from neumann.backup import verify
from tests.support.months import Months

pytestmark = pytest.mark.integration


def test_the_failed_check_does_not_count_as_that_of_another_cluster(tmp_path):
    months = Months(tmp_path)
    months.pass_days(1)
    backup = months.repository().find("latest")
    manifest = Path(backup.published.path, "manifest")
    intact = manifest.read_bytes()

    manifest.write_bytes(intact[:-1])
    assert not verify.verify(months.repository(), verify.ONE_BACKUP._replace(backup=backup.id)).ok

    manifest.write_bytes(intact)
    assert verify.verify(months.repository(), verify.FULL).problems == []
