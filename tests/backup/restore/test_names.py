"""`until_name` may name a restore point or a backup. If both have the name, the point wins, with a warning.

`Months` builds a repository, with one backup for each day that passes.
"""

import pytest

from neumann import Repository
from neumann.backup.files.repository import BACKUP
from tests.support.months import Months


@pytest.mark.parametrize("is_restore", [True, False], ids=["restore", "open_at"])
@pytest.mark.parametrize(
    ("point_name", "backup_name"), [("upgrade", "upgrade"), ("upgrade", "other"), ("other", "upgrade")]
)
def test_a_warning_names_the_backup_that_a_restore_point_hides(
    tmp_path, caplog, is_restore, point_name, backup_name
):
    months = Months(tmp_path)
    point = months.cluster.seal(point_name)
    months.pass_days(1)
    [backup] = months.repository().backups()
    months.repository().write_record(BACKUP, backup.id, {"name": backup_name})
    repository = Repository(months.path)

    if is_restore:
        index = repository.restore(tmp_path / "restored", until_name="upgrade", dry_run=True).index
    else:
        with repository.open_at(until_name="upgrade") as past:
            index = past.index

    assert index == (point.last if point_name == "upgrade" else backup.published.index)
    if point_name == backup_name:
        [warning] = caplog.messages
        assert backup.id in warning
    else:
        assert caplog.messages == []
