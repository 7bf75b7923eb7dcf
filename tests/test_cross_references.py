"""The tests and functions that the three indexes and the Raft page name exist."""

from __future__ import annotations

import pydoc
import re
from pathlib import Path

import pytest

from tests.backup_lessons import LESSONS
from tests.campaigns.mutations.table import MUTATIONS
from tests.known_bugs import BUGS
from tests.paper_rules import RULES
from tests.support.pages import DOCS

READING_PATH = DOCS / "internals/raft.md"


@pytest.mark.parametrize("rows", [BUGS.values(), RULES, LESSONS.values()], ids=["bugs", "rules", "lessons"])
def test_every_row_names_existing_tests_or_a_reason(rows) -> None:
    for row in rows:
        assert bool(row.tests) != bool(row.reason), row
        for test in row.tests:
            file, _, name = test.partition("::")
            assert f"def {name}(" in (Path(__file__).parent / file).read_text(), test


def test_a_planted_bug_is_found_by_the_tests_of_its_row() -> None:
    for mutation in MUTATIONS:
        named = {test for number in mutation.bugs for test in BUGS[number].tests}
        assert {test.removeprefix("tests/") for test in mutation.tests} <= named or not mutation.bugs


def test_the_functions_of_the_reading_path_exist() -> None:
    links = re.findall(r"\[`([\w.]+)`\]\(\.\./\.\./(neumann/\S+)\.py\)", READING_PATH.read_text())
    names = [f"{file.replace('/', '.')}.{name}" for name, file in links]
    assert "neumann.raft.core.Raft.step" in names
    assert [name for name in names if pydoc.locate(name) is None] == []


def test_the_reading_path_names_a_test_for_every_rule_of_figures_2_and_13() -> None:
    links = re.findall(r"\| \[([^]]+)\]\(\.\./\.\./tests/(\S+\.py)\) \|", READING_PATH.read_text())
    named = {f"{file}::test_{words.replace(' ', '_')}" for words, file in links}
    assert named <= {test for rule in RULES for test in rule.tests}
    required = [rule for rule in RULES if rule.place.startswith(("figure 2,", "figure 13,"))]
    assert [rule.place for rule in required if named.isdisjoint(rule.tests)] == []
