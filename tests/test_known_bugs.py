"""The index of known bugs is complete, and the tests in it exist."""

from __future__ import annotations

from tests.campaigns.mutations.table import MUTATIONS
from tests.known_bugs import BUGS
from tests.support.index import is_answered, said


def test_every_row_has_a_test_or_a_reason() -> None:
    assert list(BUGS) == list(range(1, 41))
    for number, bug in BUGS.items():
        assert bug.what and bug.source
        assert is_answered(bug), f"row {number}"


def test_the_named_tests_exist_and_are_explained() -> None:
    for bug in BUGS.values():
        for test in bug.tests:
            assert said(test), test


def test_what_is_planted_stands_in_the_table() -> None:
    planted = {number for mutation in MUTATIONS for number in mutation.bugs}
    assert planted <= set(BUGS) and len(planted) >= 15
    for mutation in MUTATIONS:
        rows = {test for number in mutation.bugs for test in BUGS[number].tests}
        assert {test.removeprefix("tests/") for test in mutation.tests} <= rows or not mutation.bugs
