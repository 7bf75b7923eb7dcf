"""A check gives its result even if the repository is read-only or full, so that it cannot be recorded.

The fixture `months` is a repository with three daily backups. `in_memory` copies it to a simulated object
store, and returns its storage and the copy.
"""

import pytest

from neumann.backup.verify import FULL, FULL_DRILL, ONE_BACKUP, Scope, verify
from neumann.errors import AccessDenied, Corrupt, DiskFull
from tests.backup.files.loss_faults import months
from tests.support.months import in_memory

pytestmark = pytest.mark.integration

__all__ = ["months"]


@pytest.mark.parametrize("scope", [ONE_BACKUP, FULL, FULL_DRILL], ids=["backup-verify", "verify", "drill"])
@pytest.mark.parametrize("is_full", [False, True], ids=["read-only", "full"])
def test_the_result_is_that_of_the_files(months, scope, is_full):
    storage, repository = in_memory(months)
    if is_full:
        storage.capacity_bytes = storage.used_bytes()
    else:
        storage.denied = {"put", "delete"}

    report = verify(repository, scope)
    assert report.ok
    assert report.not_recorded
    assert bool(report.drill) == bool(scope.restore)

    storage.corrupt(f"tables/{min(repository.find('latest').tables)}", 20)
    report = verify(repository, scope)
    assert report.not_recorded
    assert {type(problem) for problem in report.problems} == {Corrupt}

    # The leader checks a backup in order to record the result, so its check fails.
    with pytest.raises((AccessDenied, DiskFull, OSError)):
        verify(repository, Scope(backup="latest", record=True))
