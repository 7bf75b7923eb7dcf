"""A test that is renamed or moved must not drop out of `scripts/test` and its variants unnoticed."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.support.quick import EXCLUDED, INCLUDED, is_quick

ROOT = Path(__file__).parents[1]


def test_every_entry_exists():
    for entry in INCLUDED + EXCLUDED:
        path, name = re.match(r"([^:]+):*(\w*)", entry).groups()
        assert (ROOT / path).exists(), entry
        assert not name or f"def {name}(" in (ROOT / path).read_text(), entry


@pytest.mark.parametrize("script", ["scripts/test-oldest", "scripts/test-newest"])
def test_every_path_of_a_script_exists(script):
    patterns = re.findall(r"tests/\S+", (ROOT / script).read_text())
    assert patterns
    listed = subprocess.run(["bash", "-c", f"ls -d {' '.join(patterns)}"], cwd=ROOT, capture_output=True)
    assert listed.returncode == 0, listed.stderr


def test_an_entry_selects_exactly_what_it_names():
    assert is_quick("tests/storage/wal/test_log.py::test_one[1]")
    assert not is_quick("tests/walk/test_log.py::test_one")
    assert is_quick("tests/backends/test_contract.py::test_deleting[directory]")
    assert not is_quick("tests/backends/test_contract.py::test_deleting[ssh]")
    assert not is_quick("tests/backup/restore/test_mount_point.py::test_one")


def test_the_name_of_a_test_covers_all_its_parameters():
    """Bug: the exclusion of a parametrized test had no effect."""
    assert not [entry for entry in EXCLUDED if "::" in entry and is_quick(f"{entry}[1]")]
