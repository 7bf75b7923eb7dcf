"""`verify --strict` and `drill --strict` fail for as long as they list a known loss.

A known loss is corrupt or missing data that an earlier check has recorded. Later checks list it, but pass.
The fixture `months` (three daily backups) and the FAULTS come from loss_faults.py.
"""

import shutil
import time

import pytest

from neumann.backup.expire import expire
from neumann.backup.retention.policy import DAY_NS, Keep
from neumann.errors import ArchiveGap, Corrupt
from tests.backup.files.loss_faults import FAULTS
from tests.support.cli import run_admin

pytestmark = pytest.mark.integration

CHECKS = ["verify"], ["verify", "--depth", "quick"], ["drill"]


@pytest.fixture
def admin(months, monkeypatch):
    """Runs a command on the repository of `months`."""
    return lambda *words: run_admin([*words, "--repo", months.path, "--format", "json"], {}, monkeypatch)


def expire_the_first_days(months):
    months.pass_days(4)
    keep = Keep(snapshot_days=1, full_days=1, weekly_days=1)
    # The first run marks the files, and a later one deletes them.
    expire(months.repository(), keep, time.time_ns, confirm=True)
    expire(months.repository(), keep, lambda: time.time_ns() + DAY_NS, confirm=True)


@pytest.mark.parametrize("ending", ["repair", "expiry"])
@pytest.mark.parametrize(
    ("fault", "error"), [("gap", ArchiveGap), ("corrupt entry", Corrupt), ("corrupt table file", Corrupt)]
)
def test_a_known_loss_fails_until_it_is_gone(months, admin, tmp_path, fault, error, ending):
    intact = shutil.copytree(months.path, tmp_path / "intact", ignore=shutil.ignore_patterns("records"))
    FAULTS[fault](months)

    # Without --strict, only the first check fails.
    assert admin("verify").code == error.exit_code
    assert admin("verify").code == 0

    for check in CHECKS:
        ended = admin(*check, "--strict")
        assert ended.code == error.exit_code, check
        assert ended.json["known_losses"]
        assert not ended.json["problems"]

    if ending == "repair":
        shutil.copytree(intact, months.path, dirs_exist_ok=True)
    else:
        expire_the_first_days(months)
    for check in CHECKS:
        ended = admin(*check, "--strict")
        assert ended.code == 0, ended.out


def test_the_metrics_of_a_drill_agree_with_its_exit_code(months, admin, tmp_path):
    metrics = tmp_path / "drill.prom"
    FAULTS["gap"](months)
    admin("verify")

    admin("drill", "--textfile", metrics)
    assert "neumann_drill_success 1" in metrics.read_text()

    admin("drill", "--textfile", metrics, "--strict")
    assert "neumann_drill_success 0" in metrics.read_text()
