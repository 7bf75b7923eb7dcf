"""An aged repository, and the faults that become known losses in it."""

from __future__ import annotations

import pytest

from neumann import Repository
from tests.support.bits import flip
from tests.support.histories import segment_files
from tests.support.months import Months


@pytest.fixture
def months(tmp_path, monkeypatch):
    """Three backups, with log between and after them but not before the first."""
    monkeypatch.setattr("neumann.backup.verify._RECHECK_S", 0.0)
    made = Months(tmp_path)
    made.pass_days(3)
    made.cluster.put("after", 1)
    made.cluster.seal()
    segment_files(f"{made.path}/wal")[0].unlink()
    assert Repository(made.path).verify("restore").ok
    return made


def segment_with(months, key):
    return next(path for path in segment_files(f"{months.path}/wal") if key in path.read_bytes())


def corrupt_entry(months, key):
    path = segment_with(months, key)
    flip(path, path.read_bytes().rindex(key))


def oldest(months):
    return months.path / "snapshots" / months.repository().backups()[-1].id


FAULTS = {
    "gap": lambda months: segment_with(months, b"k3").unlink(),
    "corrupt entry": lambda months: corrupt_entry(months, b"k3"),
    "empty segment": lambda months: segment_with(months, b"k3").write_bytes(b""),
    "corrupt table file": lambda months: flip(next(oldest(months).glob("*.table"))),
    "missing table file": lambda months: next(oldest(months).glob("*.table")).unlink(),
}
