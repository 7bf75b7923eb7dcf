"""The index of the paper's rules is complete, and the tests in it name their rule."""

from __future__ import annotations

import pydoc
import re

import pytest

from tests.paper_rules import RULES
from tests.support.index import is_answered, said
from tests.support.pages import DOCS

READING_PATH = DOCS / "internals/raft.md"


def test_no_rule_is_without_a_test_or_a_reason() -> None:
    assert len({rule.place for rule in RULES}) == len(RULES)
    assert all(map(is_answered, RULES))


@pytest.mark.parametrize("place", [rule.place for rule in RULES if rule.tests])
def test_the_tests_of_a_rule_name_it(place: str) -> None:
    rule = next(rule for rule in RULES if rule.place == place)
    source = place.partition(",")[0]
    for test in rule.tests:
        assert source in said(test).lower(), f"{test} does not name {source}"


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
