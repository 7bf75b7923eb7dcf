"""Retention avoids a bug that was reported for another backup tool (see tests/backup_lessons.py).

`Months` (tests/support/months.py) builds a repository on a simulated clock that starts at T0. Each day writes
and archives a row, and takes a verified backup.
"""

import pytest

from neumann.backup import manage
from neumann.backup.retention.policy import Keep
from tests.backup.retention.expiring import HOUR, check_restores, run_expire
from tests.support.histories import T0
from tests.support.months import Months

pytestmark = pytest.mark.integration


def test_pg_probackup_150_a_pinned_backup_is_restored_after_its_log_has_expired(tmp_path):
    months = Months(tmp_path)
    months.pass_days(6)
    repository = months.repository()
    oldest = repository.backups()[-1]
    manage.pin(repository, oldest.id)

    # The first run marks the files, and the second deletes them.
    one_day = Keep(snapshot_days=1, full_days=1, weekly_days=1)
    run_expire(months, T0, one_day)
    deleted = run_expire(months, T0 + HOUR, one_day)

    assert {path.partition("/")[0] for path in deleted} == {"snapshots", "wal"}
    check_restores(months, oldest.published.index)
