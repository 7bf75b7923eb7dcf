"""Which tests pytest selects with this project's settings, and which warnings fail them."""

import re
import shutil
import sys
import warnings
from pathlib import Path

import pytest

from tests.support.cluster import must

ROOT = Path(__file__).parents[1]
SAMPLE = """
import pytest

@pytest.fixture
def expensive(integration): ...

def test_new(): ...

def test_fixture(expensive): ...

@pytest.mark.integration
def test_marked(): ...

@pytest.mark.release
def test_long(expensive): ...
"""


@pytest.mark.integration
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([], {"new"}),
        (["tests"], {"new"}),
        (["--full", "--shuffle", "1"], {"new", "fixture", "marked"}),
        (["tests/test_sample.py"], {"new", "fixture", "marked"}),
        (["-m", "integration and not release"], {"fixture", "marked"}),
        (["--all"], {"new", "fixture", "marked", "long"}),
    ],
)
def test_the_tiers(tmp_path, arguments, expected):
    shutil.copytree(ROOT / "tests/support", tmp_path / "tests/support")
    for name in ("pyproject.toml", "tests/__init__.py", "tests/conftest.py"):
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "tests/test_sample.py").write_text(SAMPLE)
    listed = must(["env", "-C", tmp_path, sys.executable, "-m", "pytest", "-q", "--collect-only", *arguments])
    assert set(re.findall(r"::test_(\w+)", listed)) == expected


def test_a_warning_within_a_dependency_is_only_shown():
    with warnings.catch_warnings(record=True) as shown:
        warnings.warn_explicit("outdated", DeprecationWarning, "core.py", 1, "hypothesis.core")
    assert len(shown) == 1


@pytest.mark.parametrize(
    ("warning", "module"),
    [
        (DeprecationWarning("outdated"), "neumann.client.store"),
        (UserWarning("misused"), "tests.test_settings"),
        (ResourceWarning("unclosed socket"), "hypothesis.core"),
        (RuntimeWarning("coroutine 'Store.put' was never awaited"), "hypothesis.core"),
    ],
)
def test_our_own_warnings_and_all_leaks_are_errors(warning, module):
    with pytest.raises(type(warning)):
        warnings.warn_explicit(warning, type(warning), "any.py", 1, module)
