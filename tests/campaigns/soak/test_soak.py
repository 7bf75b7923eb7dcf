"""Three real servers under real faults lose no acknowledged write, and their history is linearizable.

Each test runs a module of this package in a subprocess, because it needs its own network namespaces. soak.py
lists the reasons for which a run fails.
"""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.campaigns.soak.world import why_impossible

ROOT = Path(__file__).resolve().parents[3]

pytestmark = [pytest.mark.integration, pytest.mark.skipif(why_impossible() != "", reason=why_impossible())]


def run_soak(tmp_path: Path, *arguments: str, timeout_s: float) -> dict[str, Any]:
    """Run `scripts/campaign soak`, which must pass, and return its report."""
    report_file = tmp_path / "report.json"
    command = [
        sys.executable,
        "-m",
        "tests.campaigns.soak",
        *arguments,
        "--seed",
        "1",
        "--json",
        str(report_file),
    ]
    try:
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=timeout_s)
    except subprocess.TimeoutExpired as error:
        raise AssertionError(f"it did not end by itself: {error.stdout!r}") from None

    assert done.returncode == 0, done.stdout + done.stderr
    report: dict[str, Any] = json.loads(report_file.read_text())
    return report


@pytest.mark.release("campaigns")
def test_a_short_run(tmp_path: Path) -> None:
    """Bug 37: split brain and total loss appeared as soon as real processes were killed and cut off."""
    report = run_soak(tmp_path, "--minutes", "0.15", timeout_s=270)

    for kind in ("kills", "partitions", "pauses", "full_disks", "acknowledged", "gets", "lock_holders"):
        assert report[kind] > 0, kind
    assert report["lost_writes"] == 0
    assert report["non_linearizable_keys"] == 0
    assert report["failures"] == []


@pytest.mark.release
def test_a_leader_whose_disk_hangs() -> None:
    """It keeps committing with the followers' disks for ten election timeouts, and then steps down."""
    command = [sys.executable, "-m", "tests.campaigns.soak.frozen"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=270)
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    if "impossible" in report:
        pytest.skip(report["impossible"])

    assert report["new_leader"] != report["old_leader"]
    assert report["failover_s"] < 20
    assert report["writes_during"] > 0
    assert report["writes_after"] > 0
    assert report["missing"] == 0


@pytest.mark.release
@pytest.mark.timeout(600)
def test_a_longer_run(tmp_path: Path) -> None:
    report = run_soak(tmp_path, "--minutes", "8", "--kills", "60", "--partitions", "25", timeout_s=590)

    assert report["kills"] >= 60
    assert report["partitions"] >= 25
    assert report["failures"] == []
