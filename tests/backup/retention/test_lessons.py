"""Retention against the reports in tests/backup_lessons.py."""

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
    run_expire(months, T0, Keep(1, 1, 1))
    deleted = run_expire(months, T0 + HOUR, Keep(1, 1, 1))
    assert {path.partition("/")[0] for path in deleted} == {"snapshots", "wal"}
    check_restores(months, oldest.published.index)
