"""Which tests pytest selects with this project's settings, and which warnings fail them.

A test is in the default, the integration or the release tier, and the release tier has named parts (see
support/tiers.py). `.ci/release` runs those parts.
"""

import re
import shutil
import sys
import warnings
from pathlib import Path

import pytest

from tests.support import tiers
from tests.support.cluster import must, run

ROOT = Path(__file__).parents[1]
SAMPLE_TESTS = """
import pytest

@pytest.fixture
def expensive(integration): ...

def test_new(): ...

def test_fixture(expensive): ...

@pytest.mark.integration
def test_marked(): ...

@pytest.mark.release
def test_long(expensive): ...

@pytest.mark.release("planted")
def test_bug(): ...
"""

COSTLY_TESTS = """
import time
import pytest
from tests.support import costs

costs.GATE_LIMIT_S = 0.06

def compute():
    end_s = time.process_time() + 0.15
    while time.process_time() < end_s: ...

@pytest.fixture(scope="module")
def shared(): compute()

def test_first_user_of_a_fixture(shared): ...

def test_offender(): compute()

@pytest.mark.costly("data loss")
def test_exempt(): compute()

@pytest.mark.release
def test_outside_the_gate(): compute()
"""


@pytest.fixture
def project(tmp_path):
    """A project with our settings, and the tests of SAMPLE_TESTS."""
    shutil.copytree(ROOT / "tests/support", tmp_path / "tests/support")
    for name in ("pyproject.toml", "tests/__init__.py", "tests/conftest.py"):
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "tests/test_sample.py").write_text(SAMPLE_TESTS)
    return tmp_path


def collect_command(root, *arguments):
    """Return the command that lists the tests which pytest would run in `root`."""
    return ["env", "-C", root, sys.executable, "-m", "pytest", "-q", "--collect-only", *arguments]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        pytest.param([], {"new"}, id="no arguments"),
        pytest.param(["tests"], {"new"}, id="the whole directory", marks=pytest.mark.release),
        pytest.param(["--full", "--shuffle", "1"], {"new", "fixture", "marked"}, id="full and shuffled"),
        pytest.param(["tests/test_sample.py"], {"new", "fixture", "marked"}, id="a file"),
        pytest.param(
            ["-m", "integration and not release"],
            {"fixture", "marked"},
            id="a mark",
            marks=pytest.mark.release,
        ),
        pytest.param(
            ["--all"], {"new", "fixture", "marked", "long", "bug"}, id="all", marks=pytest.mark.release
        ),
        pytest.param(["tests/test_sample.py::test_bug"], {"bug"}, id="a node id", marks=pytest.mark.release),
        pytest.param(["--part", "long"], {"long"}, id="the default part", marks=pytest.mark.release),
        pytest.param(["--part", "planted"], {"bug"}, id="a named part"),
    ],
)
def test_the_tiers(project, arguments, expected):
    """`expected` has the names of the selected SAMPLE_TESTS, without `test_`."""
    listed = must(collect_command(project, *arguments))
    assert set(re.findall(r"::test_(\w+)", listed)) == expected


@pytest.mark.integration
def test_a_mark_with_an_unknown_part_fails_every_run(project):
    (project / "tests/test_sample.py").write_text(SAMPLE_TESTS.replace("planted", "plants"))

    assert run(collect_command(project)).code == pytest.ExitCode.USAGE_ERROR


@pytest.mark.release
def test_a_file_is_imported_only_with_its_tier(project):
    (project / "tests/test_broken.py").write_text("import missing\npytestmark = pytest.mark.integration\n")

    assert run(collect_command(project)).code == pytest.ExitCode.OK
    assert run(collect_command(project, "--full")).code == pytest.ExitCode.INTERRUPTED  # by the ImportError


@pytest.mark.release
def test_the_default_tier_imports_only_files_that_have_one_of_its_tests():
    listed = must(collect_command(ROOT), {"PYTEST_ADDOPTS": ""}, timeout_s=280)
    with_tests = {ROOT / name for name in re.findall(r"^(tests/\S+?\.py)::", listed, re.MULTILINE)}
    imported = {path for path in ROOT.glob("tests/**/test_*.py") if tiers.is_needed_by_default(path)}

    assert imported == with_tests, "give the other files `pytestmark = pytest.mark.integration`"


@pytest.mark.integration
def test_only_a_costly_test_without_an_excuse_is_reported(project):
    (project / "tests/test_sample.py").write_text(COSTLY_TESTS)

    options = "-q", "--all", "--costs", "1"
    summary = must(["env", "-C", project, sys.executable, "-m", "pytest", *options])

    assert re.findall(r"^TOO COSTLY \S+::test_(\w+)", summary, re.MULTILINE) == ["offender"]


def test_the_release_check_has_every_part_of_the_release_tier():
    usage = must([ROOT / ".ci/release", "--help"])
    assert set(re.findall(r"^  (\S+)", usage, re.MULTILINE)) >= set(tiers.PARTS)


@pytest.mark.parametrize("part", ["plants", "", "planted upgrades", "--all"])
def test_the_release_check_refuses_an_unknown_part_before_it_runs_any(part):
    ended = run([ROOT / ".ci/release", "planted", part])

    assert ended.code == 2  # a usage error
    assert ended.out == ""
    assert len(ended.err.splitlines()) == 1


def test_a_warning_within_a_dependency_is_only_shown():
    with warnings.catch_warnings(record=True) as shown:
        warnings.warn_explicit("outdated", DeprecationWarning, "core.py", 1, "hypothesis.core")
    assert len(shown) == 1


@pytest.mark.parametrize(
    ("warning", "module"),
    [
        pytest.param(DeprecationWarning("outdated"), "neumann.client.store", id="deprecation in the product"),
        pytest.param(UserWarning("misused"), "tests.test_settings", id="warning in a test"),
        pytest.param(ResourceWarning("unclosed socket"), "hypothesis.core", id="leak in a dependency"),
        pytest.param(
            RuntimeWarning("coroutine 'Store.put' was never awaited"),
            "hypothesis.core",
            id="unawaited coroutine in a dependency",
        ),
    ],
)
def test_our_own_warnings_and_all_leaks_are_errors(warning, module):
    with pytest.raises(type(warning)):
        warnings.warn_explicit(warning, type(warning), "any.py", 1, module)
