"""scripts/setup, which installs the project into .venv, and the checkout that the other scripts then use.

The tests run scripts/setup on a project without dependencies, so that no package index is needed. The extra
`peers` has the other databases with which the benchmarks compare.
"""

import os
import shlex
import shutil
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.cluster import must, run
from tests.support.releases import change

ROOT = Path(__file__).parents[1]
BUILD_BACKEND = r"""
from zipfile import ZipFile

def build_editable(directory, *settings):
    name = "sample-1-py3-none-any.whl"
    with ZipFile(f"{directory}/{name}", "w") as wheel:
        wheel.writestr("sample.py", "")
        wheel.writestr("sample-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: sample\nVersion: 1")
        wheel.writestr("sample-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true")
        wheel.writestr("sample-1.dist-info/RECORD", "")
    return name
"""
"""A build backend that needs no download."""
EXIT_USAGE = 2


@pytest.fixture
def checkout(program_dir):
    """A directory with a copy of scripts/, and no pyproject.toml yet."""
    shutil.copytree(ROOT / "scripts", program_dir / "scripts")
    return program_dir


def test_only_the_benchmarks_install_their_peers():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    peers = extras.pop("peers")
    other_requirements = [requirement for extra in extras.values() for requirement in extra]

    assert [name for name in other_requirements if name in peers or "peers" in name] == []


@pytest.mark.parametrize(
    ("extra", "python"),
    [
        pytest.param("drill", "/no/python", id="missing interpreter"),
        pytest.param("everything", sys.executable, id="unknown extra"),
    ],
)
def test_bad_input_creates_nothing(checkout, extra, python):
    assert run(["env", f"PYTHON={python}", checkout / "scripts/setup", extra]).code == EXIT_USAGE
    assert not (checkout / ".venv").exists()


def test_help_names_the_extras_and_creates_nothing(checkout):
    ended = run([checkout / "scripts/setup", "--help"])

    assert (ended.code, ended.err) == (0, "")
    assert "scripts/setup drill" in ended.out
    assert not (checkout / ".venv").exists()


@pytest.mark.release("procedures")
def test_a_peer_that_cannot_be_installed_stops_nothing(checkout):
    (checkout / "pyproject.toml").write_text('[project.optional-dependencies]\npeers = ["plyvel", "pip>=1"]')
    command = ["env", f"PYTHON={sys.executable}", "PIP_NO_INDEX=1", checkout / "scripts/setup", "peers"]

    # Without an index, plyvel is missing. It is reported, and the next peer is still installed.
    ended = run(command)
    assert ended.code == 0
    assert "plyvel" in ended.err
    assert "pip>=1" in (checkout / ".venv/install.log").read_text()

    # A second run does not report it again.
    second_run = run(command)
    assert (second_run.code, second_run.err) == (0, "")


@pytest.mark.release("procedures")
def test_a_venv_without_pip_gets_it_and_keeps_its_files(checkout):
    """`uv venv` creates such an environment."""
    (checkout / "pyproject.toml").write_text("[project.optional-dependencies]\npeers = []")
    must([sys.executable, "-m", "venv", "--without-pip", checkout / ".venv"])
    (checkout / ".venv/kept").touch()

    must([checkout / "scripts/setup", "peers"], {"PYTHON": ""})

    must([checkout / ".venv/bin/pip", "--version"])
    assert (checkout / ".venv/kept").exists()


@pytest.mark.release("procedures")
def test_a_pip_that_cannot_be_upgraded_installs_the_project(checkout):
    """A directory of wheels, or a private index, need not have pip."""
    (checkout / "pyproject.toml").write_text(
        '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]'
    )
    (checkout / "backend.py").write_text(BUILD_BACKEND)
    setup = checkout / "scripts/setup"
    change(setup, r'"pip>=\d+"', '"pip>=9999"')  # The interpreter may come with a recent pip.

    ended = run([setup, "drill"], {"PIP_NO_INDEX": "1", "PYTHON": sys.executable})

    assert ended.code == 0
    assert "install.log" in ended.err
    must([checkout / ".venv/bin/python", "-c", "import sample"])


def write_fake_python(path, minor):
    """Write a Python that claims to be 3.`minor`. Asked to create .venv, it prints its name and fails."""
    pretend = f"import sys, venv, ensurepip; sys.version_info = (3, {minor}); sys.abiflags = ''"
    path.write_text(f"""#!/bin/sh
[ "$1" = -c ] || {{ echo {path.name}; exit 1; }}
exec {shlex.quote(sys.executable)} -c "{pretend}; $2"
""")
    path.chmod(0o755)


@pytest.mark.integration
@pytest.mark.parametrize(("other_minor", "chosen"), [(12, "python3.12"), (10, "python3")])
def test_a_python_without_wheels_is_the_last_choice(checkout, other_minor, chosen):
    """Some dependencies have no wheels for 3.15, so setup prefers any other Python from 3.11 on."""
    setup = checkout / "scripts/setup"
    setup.write_text(setup.read_text().replace("/usr/bin/python3 ", ""))

    # `python3` is 3.15, and `python3.12` is 3.12 or too old. All other candidates are too old.
    too_old = {f"python3.{minor}": 10 for minor in range(11, 16)}
    for name, minor in (too_old | {"python3": 15, "python3.12": other_minor}).items():
        write_fake_python(checkout / name, minor)

    ended = run([setup], {"PATH": f"{checkout}:{os.environ['PATH']}", "PYTHON": ""})

    assert ended.out == f"{chosen}\n"


@pytest.mark.release("procedures")
def test_cdpath_and_user_installations_do_not_disturb_it(checkout):
    (checkout / "pyproject.toml").write_text('[project.optional-dependencies]\npeers = ["pip>=1"]')
    environ = {"CDPATH": ".", "PIP_USER": "1", "PIP_NO_INDEX": "1", "PYTHON": sys.executable}

    ended = run(["env", "-C", checkout, "scripts/setup", "peers"], environ)

    assert ended.code == 0
    assert "pip>=1" not in ended.err


@pytest.mark.integration
@pytest.mark.parametrize("command", ["bench", "drill", "campaign sim"])
def test_a_script_runs_its_own_checkout_when_it_is_called_in_another(command, tmp_path):
    """Bug: the packages of the current directory won, so a comparison of two checkouts measured one twice."""
    (tmp_path / "neumann").mkdir()
    (tmp_path / "neumann/__init__.py").write_text("raise SystemExit('imported the other checkout')")
    script, *arguments = command.split()

    ended = run(["env", "-C", tmp_path, ROOT / "scripts" / script, *arguments, "--help"])

    assert ended.code == 0, ended.err
