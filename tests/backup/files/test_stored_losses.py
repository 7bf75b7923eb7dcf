"""Known losses are stored as fields, and the messages that release 0.3.0 stored are still understood.

A known loss is corrupt or missing data that an earlier check has recorded.
The fixture `months` (three daily backups) and most faults come from loss_faults.py.
"""

import json
from pathlib import Path

import pytest

from neumann import Repository
from neumann.backup.files.records import LOSSES
from neumann.backup.restorable.losses import read_losses
from tests.backup.files.loss_faults import FAULTS as CURRENT_FAULTS
from tests.backup.files.loss_faults import oldest
from tests.support.bits import flip
from tests.support.histories import segment_files

pytestmark = pytest.mark.integration

RELEASED = Path(__file__).parents[2] / "released/losses-v3.json"
"""For each fault, the record that a verification by 0.3.0 wrote. `months` has the same files in each run."""
FAULTS = CURRENT_FAULTS | {
    "first segment": lambda months: segment_files(f"{months.path}/wal")[0].unlink(),
    "corrupt manifest": lambda months: flip(oldest(months) / "manifest"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_loss_is_known_from_the_record_of_0_3_0_and_from_fields(months, fault):
    repo = Repository(months.path)
    files = months.repository()
    FAULTS[fault](months)

    # The first check records each problem as fields.
    reported = len(repo.verify().problems)
    record = files.get(LOSSES)
    segments = read_losses(files).segments
    assert len(record["losses"]) == reported > 0

    def assert_losses_are_known():
        report = repo.verify(record=False)
        assert not report.problems
        assert len(report.known_losses) == reported
        assert read_losses(files).segments == segments

    # The fields suffice, whatever the messages say.
    files.put(LOSSES, record | {"errors": ["reworded"] * reported})
    assert_losses_are_known()

    # So do the messages of 0.3.0, without fields.
    (months.path / "records/log/losses.json").write_text(json.loads(RELEASED.read_text())[fault])
    assert_losses_are_known()
