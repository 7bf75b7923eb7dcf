"""scripts/setup, on a project without dependencies, so that no package index is needed."""

import shutil
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.cluster import run

ROOT = Path(__file__).parents[1]


@pytest.fixture
def checkout(program_dir):
    shutil.copytree(ROOT / "scripts", program_dir / "scripts")
    return program_dir


def test_only_the_benchmarks_install_their_peers():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    peers = extras.pop("peers")
    assert [need for needs in extras.values() for need in needs if need in peers or "peers" in need] == []


@pytest.mark.parametrize(("extra", "python"), [("drill", "/no/python"), ("everything", sys.executable)])
def test_bad_input_creates_nothing(checkout, extra, python):
    assert run(["env", f"PYTHON={python}", checkout / "scripts/setup", extra]).code == 2
    assert not (checkout / ".venv").exists()


def test_help_names_the_extras_and_creates_nothing(checkout):
    ended = run([checkout / "scripts/setup", "--help"])
    assert (ended.code, ended.err) == (0, "") and "scripts/setup drill" in ended.out
    assert not (checkout / ".venv").exists()


@pytest.mark.integration
def test_a_peer_that_cannot_be_installed_stops_nothing(checkout):
    (checkout / "pyproject.toml").write_text('[project.optional-dependencies]\npeers = ["plyvel", "pip>=1"]')
    command = ["env", f"PYTHON={sys.executable}", "PIP_NO_INDEX=1", checkout / "scripts/setup", "peers"]
    ended = run(command)
    assert ended.code == 0 and "plyvel" in ended.err
    assert "pip>=1" in (checkout / ".venv/install.log").read_text()
    again = run(command)
    assert (again.code, again.err) == (0, "")
