"""What the user docs of the last release showed is still there, unless the changelog says how to adapt."""

import json

import pytest

from tests.released.documented import RECORD, REQUIRED, breaks, current_facts, is_announced, shown_facts
from tests.support.releases import ROOT

CHANGELOG = """# Changelog

## 2.0

### Action required

- Remove `--strict` from `verify`.
- Remove `[backup] old_key`, and the argument `upgrade=` of `Store.compact`. The command drill is unchanged.

### Changed

- `expire` has no `--all`.

## 1.0

### Action required

- `export` has no `--raw`.
"""


@pytest.mark.integration
def test_the_changelog_names_every_break() -> None:
    recorded = json.loads(RECORD.read_text())
    changelog = (ROOT / "CHANGELOG.md").read_text()

    broken = breaks(recorded, current_facts(recorded))

    assert [fact for fact in broken if not is_announced(fact, changelog)] == []


@pytest.mark.release("upgrades")
def test_a_new_record_has_every_kind_of_fact_and_no_break() -> None:
    recorded = shown_facts()

    kinds = {fact.split()[0] for fact in recorded}
    assert kinds == {"python", "command", "config", "route", "metric", "error", "word", "json"}
    assert breaks(recorded, current_facts(recorded)) == []


@pytest.mark.parametrize(
    ("current", "expected"),
    [
        pytest.param({"f": "", "f : a": "1", "f : b": REQUIRED}, [], id="same"),
        pytest.param({"f": "", "f : a": "1", "f : b": "0", "f : c": "0"}, [], id="new defaults"),
        pytest.param({"f": "", "f : a": "2", "f : b": REQUIRED}, ["f : a"], id="another default"),
        pytest.param({"f": "", "f : b": REQUIRED}, ["f : a"], id="lost parameter"),
        pytest.param({"f": "", "f : a": "1", "f : b": "0", "f : c": REQUIRED}, ["f : c"], id="new argument"),
        pytest.param({}, ["f"], id="lost function"),
    ],
)
def test_a_break_is_a_change_that_a_caller_notices(current, expected) -> None:
    assert breaks({"f": "", "f : a": "1", "f : b": REQUIRED}, current) == expected


@pytest.mark.parametrize(
    ("fact", "expected"),
    [
        ("command verify : --strict", True),
        ("command verify : exits 5", True),
        ("config [backup] old_key", True),
        ("python neumann.sync.Store.compact : upgrade", True),
        pytest.param("command drill", False, id="not in backticks"),
        pytest.param("command verify : --depth", False, id="another flag"),
        pytest.param("python neumann.Repository.verify : upgrade", False, id="in two steps"),
        pytest.param("command expire : --all", False, id="under another heading"),
        pytest.param("command export : --raw", False, id="of an earlier release"),
    ],
)
def test_only_a_step_of_the_next_release_announces_a_break(fact, expected) -> None:
    assert is_announced(fact, CHANGELOG) is expected
