"""Known losses are stored as fields, and the messages that 0.3.0 stored are still understood."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from neumann import Repository
from neumann.backup.restorable.losses import read_losses
from tests.backup.files.loss_faults import FAULTS as CURRENT_FAULTS
from tests.backup.files.loss_faults import oldest
from tests.support.bits import flip
from tests.support.histories import segment_files

pytestmark = pytest.mark.integration

RELEASED = Path(__file__).parents[2] / "released/losses-v3.json"
"""For each fault, the record that a verification by 0.3.0 wrote. `months` has the same files in each run."""
FAULTS = CURRENT_FAULTS | {
    "first segment": lambda made: segment_files(f"{made.path}/wal")[0].unlink(),
    "corrupt manifest": lambda made: flip(oldest(made) / "manifest"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_loss_is_known_from_the_record_of_0_3_0_and_from_fields(months, fault):
    repo, files, path = Repository(months.path), months.repository(), months.path / "records/log/losses.json"
    FAULTS[fault](months)
    reported = len(repo.verify().problems)
    record, segments = files.read_record("log", "losses"), read_losses(files).segments
    assert len(record["losses"]) == len(record["errors"]) == reported > 0  # 0.3.0 reads `errors`

    def is_known():
        report = repo.verify(record=False)
        return report.ok and len(report.known_losses) == reported and read_losses(files).segments == segments

    files.write_record("log", "losses", record | {"errors": ["reworded"] * reported})
    assert is_known()
    path.write_text(json.loads(RELEASED.read_text())[fault])
    assert is_known()
