"""The rules of `revert(merge=True)`, which undoes selected writes field by field and keeps later changes.

A field that a later write has changed again is a conflict, and stays as it is. These tests call the rules
directly, with values of any shape. tests/offline/changes/test_merge_model.py uses a real store.
"""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from neumann.client.undo.change import ABSENT, Change, RowState, kind_between
from neumann.client.undo.decision import WRITES, Action
from neumann.client.undo.revert_check import Current
from neumann.client.undo.revert_rules import Rules
from neumann.format.command import pack_value, unpack_value

NAMES = st.sampled_from("ab")
FIELDS = st.recursive(
    st.sampled_from([0, 1, None, [0]]), lambda inner: st.dictionaries(NAMES, inner), max_leaves=4
)
MAPS = st.dictionaries(NAMES, FIELDS)


def undo_by_merging(values, selected, fields=()):
    """Undo some writes of a row that had these `values` in turn, where None is an absent row.

    Write number n changed `values[n - 1]` to `values[n]`, and `selected` has the numbers to undo. Returns the
    row's new value, and the conflicting fields of each write that has a conflict.
    """
    states = [ABSENT if value is None else RowState(pack_value(value), at) for at, value in enumerate(values)]
    changes = [
        Change("t", "k", before, after, kind_between(before, after), 1, index, 0)
        for index, (before, after) in enumerate(pairwise(states), 1)
        if index in selected
    ]

    value = values[-1]
    current = None if value is None else Current(states[-1].packed, states[-1].revision)
    rules = Rules(fields=fields, merge=True)
    conflicts = {}
    for change, decision_for_older in rules.fold(reversed(changes)):
        decision = decision_for_older or rules.decide(change, current, 0)
        if decision.action in WRITES:
            value = decision.value and unpack_value(decision.value)
        if decision.is_conflict:
            conflicts[change.index] = [field.name for field in decision.fields]
    return value, conflicts


@pytest.mark.parametrize(
    ("values", "selected", "value", "conflicts"),
    [
        pytest.param(
            [{"a": "A"}, {"a": "B"}, {"a": "C"}, {"a": "B"}],
            {1, 2},
            {"a": "B"},
            {2: ["a"]},
            id="a later write returns to a selected value",
        ),
        pytest.param(
            [{"a": 1}, {"a": 2}, {"a": 3}, {"a": 4}],
            {1, 3},
            {"a": 3},
            {1: ["a"]},
            id="an unselected write lies between",
        ),
        pytest.param(
            [{"a": [1]}, {"a": [2]}, {"a": [2, 3]}], {1}, {"a": [2, 3]}, {1: ["a"]}, id="a list is not merged"
        ),
        pytest.param(
            [{"a": 1}, {"a": 0}, {"a": False}], {1}, {"a": False}, {1: ["a"]}, id="False differs from 0"
        ),
        pytest.param(
            [{"a": {}}, {"a": {"b": 1}}, {"a": 7}],
            {1},
            {"a": 7},
            {1: ["a"]},
            id="a map was replaced by a number",
        ),
        pytest.param(
            [{"a": {1: 1}}, {"a": {1: 2}}, {"a": {1: 2, 2: 2}}, {}],
            {1, 3},
            {"a": {1: 1, 2: 2}},
            {},
            id="a map with integer keys is merged",
        ),
        pytest.param(
            [None, {"a": 1}, {"a": 2}, {"a": 3}], {1, 2, 3}, None, {}, id="all writes since the insert"
        ),
        pytest.param(
            [None, {"a": 1}, {"a": 1, "b": 1}],
            {1},
            {"a": 1, "b": 1},
            {1: []},
            id="an inserted row was extended",
        ),
        pytest.param(
            [None, {"a": 1}, {"a": 1, "b": 1}, {"a": 2, "b": 1}],
            {1, 3},
            {"a": 1, "b": 1},
            {1: []},
            id="the extension lies between",
        ),
        pytest.param([{"a": 1}, {"a": 2}, None], {1}, None, {1: []}, id="the row was deleted"),
        pytest.param([1, 2, 2], {1}, 2, {1: []}, id="the row is not a map"),
    ],
)
def test_examples(values, selected, value, conflicts):
    assert undo_by_merging(values, selected) == (value, conflicts)


def test_named_fields_are_merged_each_on_its_own():
    values = [{"a": 1, "b": 1, "c": 1}, {"a": 0, "b": 0, "c": 0}, {"a": 0, "b": 5, "c": 0}]
    assert undo_by_merging(values, {1}, fields=("a", "b")) == ({"a": 1, "b": 5, "c": 0}, {1: ["b"]})


@pytest.mark.parametrize(
    ("current_value", "action"), [({"a": 1}, Action.EXPIRE), ({"a": 1, "b": 1}, Action.CONFLICT)]
)
def test_an_expiry_that_has_passed_deletes_no_later_write(current_value, action):
    packed = pack_value({"a": 1})
    # The change removed an expiry that was due at time 5, and the revert runs at time 9.
    change = Change("t", "k", RowState(packed, 1, due_ns=5), RowState(packed, 2), "updated", 1, 2, 0)
    assert Rules(merge=True).decide(change, Current(pack_value(current_value), 3), now_ns=9).action is action


@pytest.mark.integration
@given(st.lists(MAPS | FIELDS, min_size=2, max_size=6))
def test_undoing_every_write_gives_the_first_value(values):
    assert undo_by_merging(values, range(len(values))) == (values[0], {})


@pytest.mark.integration
@given(st.lists(MAPS, min_size=2, max_size=6), st.sets(st.integers(1, 5)))
def test_a_merge_can_be_repeated_and_undone(values, selected):
    value, _ = undo_by_merging(values, selected)

    again, _ = undo_by_merging([*values, value], selected - {len(values)})
    assert again == value

    assert undo_by_merging([values[-1], value], {1}) == (values[-1], {})
