"""The committed tables are those of today's code, so that a change shows all of its effects."""

import importlib
import re

import pytest

from tests.outcomes.harness import NAMES, Question, commands_in, path_of, rows, table, with_short_names

ROWS_MAX = 250
"""Nobody reads a longer table. It asks too many questions at once."""


@pytest.mark.integration
@pytest.mark.costly("a change commits its tables")
@pytest.mark.parametrize("name", NAMES)
def test_the_rules_decide_as_their_table_says(name):
    found = table(name)

    assert found == path_of(name).read_text(), "if that is intended, run scripts/outcomes, and read the diff"
    assert found.count(" -> ") <= ROWS_MAX


@pytest.mark.parametrize("name", NAMES)
def test_the_legend_names_each_fact(name):
    module = importlib.import_module(f"{__package__}.{name}")
    facts = {fact for question in module.QUESTIONS for fact in question.facts}

    # An entry of the legend begins a line, or is quoted in a sentence.
    explained = re.findall(r"^ *(\w+)(?:  |,|$)|`(\w+)`", module.LEGEND, re.MULTILINE)

    assert facts <= {entry or quoted for entry, quoted in explained}


def test_a_known_list_of_commands_gets_its_short_name_and_any_other_stays_whole():
    body = "a=1 -> Corrupt [backup-delete --repo]\na=2 -> Corrupt [backup-delete --repo --new]"

    *legend, known, other = with_short_names(body).splitlines()

    assert known == "a=1 -> Corrupt [delete]"
    assert other == "a=2 -> Corrupt [backup-delete --repo --new]"
    assert ["delete", "backup-delete", "--repo"] in [line.split() for line in legend]


def test_rows_merge_equal_outcomes_and_omit_what_does_not_matter_or_cannot_exist():
    def outcome(case):
        if case["log"] == "impossible":
            return None
        return "starts" if case["log"] == "none" and case["mark"] == "new" else "refused"

    facts = {"log": ("none", "own", "foreign", "impossible"), "kind": ("a", "b"), "mark": ("new", "used")}

    assert rows(Question("a start", facts, outcome), {}) == (
        "log=none mark=new -> starts",
        "log=none mark=used -> refused",
        "log=own|foreign -> refused",
    )


def test_an_outcome_has_the_commands_without_prose_or_values():
    remedy = "to go back: neumann-admin restore --until latest; then check it with neumann-admin verify"

    assert commands_in(remedy) == " [restore --until; verify]"
    assert commands_in("wait") == ""
