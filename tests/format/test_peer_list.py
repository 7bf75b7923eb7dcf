"""Which `peers` counts as out of date, and the line that replaces it."""

from __future__ import annotations

import tomllib

import pytest

from neumann.format.ids import VOTER, Configuration, Member
from neumann.format.peer_list import describe_difference, expected_peers, peers_line

MEMBERS = {"n1": "a:1", "n4": "[::1]:4", "n5": "c:5"}
CONFIGURATION = Configuration(tuple(Member(n, b"", at, VOTER) for n, at in MEMBERS.items()), ("n2",))


def difference(peers):
    return describe_difference("n1", peers, expected_peers(CONFIGURATION, peers))


@pytest.mark.parametrize("peers", [MEMBERS, {"n4": "[::1]:4", "n5": "c:5"}, MEMBERS | {"joining": "d:6"}])
def test_a_current_list_has_no_difference(peers):
    assert difference(peers) == ""


@pytest.mark.parametrize(
    ("peers", "named"),
    [
        ({"n5": "c:5"}, "n4"),
        (MEMBERS | {"n2": "b:2"}, "n2"),
        (MEMBERS | {"n5": "old:5"}, "n5"),
        ({}, "--bootstrap"),
        ({"n1": "a:1"}, "--bootstrap"),
    ],
)
def test_an_outdated_list_gets_the_line_of_the_members(peers, named):
    assert named in difference(peers)
    line = peers_line(expected_peers(CONFIGURATION, peers))
    assert tomllib.loads(line) == {"peers": ["n1=a:1", "n4=[::1]:4", "n5=c:5"]}


def test_a_single_node_needs_no_peers():
    assert describe_difference("n1", {}, {"n1": "a:1"}) == ""
