"""`history --field` groups the changes of one field by their new value, and prints a revert for each group.

The fixture `log` writes entries directly into a repository: `log.open(name)` opens a session of a program,
and `log.write(session, ...)` writes a batch, without a session if that is 0. `history(*words)` runs
`neumann-admin history` on it. Each "line" of its summary has a count, a description and a command.
"""

import random
import re
import shlex
from typing import NamedTuple

import pytest

from neumann import Delete, Put
from neumann.client.undo.conditions import match_key, matches, number_of, wanted_value
from neumann.errors import BadInput
from tests.support.histories import SECOND

EQUAL_VALUES = [
    [0, 0.0, -0.0, "0.00", "0e999999"],
    [0.1, "0.10"],
    [1e22, "1e22"],
    [2**64 - 1],
    ["01234"],
    ["0.10000000000000000000001"],
    ["1e999999"],
    [False],
    [None],
    ["null"],
    [""],
    ["=it's\0\n"],
    [b"\xff"],
    [float("nan")],
    [[1], [1.0]],
    [[True]],
    [{"a": 1, "b": [2]}, {"b": [2.0], "a": 1}],
    [{1: "a", "b": None}],
    [{1: "a"}, {1.0: "a"}, {True: "a"}],
    [{"$bytes": "text"}],
]
"""Groups of values. One --where matches all values of a group, and none of another."""


class Line(NamedTuple):
    """A line of the summary. `options` are those of its revert command, in the form that `history` takes."""

    changes: int
    description: str
    options: list[str]


def lines_of(ended):
    found = re.findall(r"Z +(\d+) +(.*)\n +neumann-admin revert (.*)", ended.out)
    return [
        Line(int(count), description, shlex.split(options.replace("--table ", "")))
        for count, description, options in found
    ]


def counts_of(lines):
    return [line.changes for line in lines]


def count_selected(history, line):
    """Return the number of changes that the options of a line select."""
    return len(history(*line.options, "--format=json").out.splitlines())


def update_rows(log, session, old, new_values):
    """Create one row with the value `old` for each new value. Then let the session write the new values."""
    log.write(0, *(Delete("t", str(number)) for number in range(len(new_values))))
    log.write(0, *(Put("t", str(number), old) for number in range(len(new_values))))
    for number, new in enumerate(new_values):
        log.write(session, Put("t", str(number), new))


def test_values_have_one_key_if_and_only_if_one_condition_matches_them():
    values = [value for group in EQUAL_VALUES for value in group]
    for first in values:
        wanted = wanted_value(first if number_of(first) is None else number_of(first))
        for other in values:
            assert (match_key(first) == match_key(other)) == matches(other, wanted), (first, other)


@pytest.mark.integration
def test_each_value_has_a_line_whose_command_selects_what_it_counts(log, history):
    # Each value is written twice. Single, very long and missing values get no line of their own.
    new_values = [
        {"x": value, "other": number} for group in EQUAL_VALUES for value in group for number in (0, 1)
    ]
    new_values += [{"x": "once"}, *[{"x": "long" * 5000}, {"x": "3." + "0" * 5000}, {}, "not a map"] * 2]
    random.Random(1).shuffle(new_values)
    update_rows(log, log.open("site"), {"x": "old", "other": 0}, [*new_values, {"x": "old", "other": 1}])

    lines = lines_of(history("t", "--field=x", "--limit=99"))
    counts = sorted((2 * len(group) for group in EQUAL_VALUES), reverse=True)

    # One line for each group, largest first, and one for all changes of the field.
    assert counts_of(lines) == [*counts, len(new_values)]
    assert any("x=01234" in line.options for line in lines)
    for line in lines:
        assert "--field" in line.options
        assert count_selected(history, line) == line.changes


@pytest.mark.parametrize(
    ("words", "counts"),
    [
        (["t"], [4, 2, 1]),
        (["t", "--limit=1"], [4, 6, 1]),
        (["--writer=site"], [4, 2]),
        (["t", "--where=x=0"], [4, 1]),
        (["t", "--where=y=2"], [2]),
        (["t", "--changed=x"], [2, 2, 1]),
    ],
    ids=str,
)
def test_it_combines_with_other_options_and_shows_every_program(log, history, words, counts):
    # Two runs of `site` set x to 0 four times and to 5 twice. One write without a session sets it to 0.
    old = {"x": 1, "y": 1}
    for _ in range(2):
        update_rows(log, log.open("site"), old, [old | {"x": 0}, {"x": 0, "y": 2}, old | {"x": 5}])
    update_rows(log, 0, old, [old | {"x": 0}])

    lines = lines_of(history(*words, "--field=x"))

    assert counts_of(lines) == counts
    assert [count_selected(history, line) for line in lines] == counts


@pytest.mark.integration
@pytest.mark.parametrize("nulls", [0, 12])
def test_a_burst_has_a_line_without_the_earlier_edits_and_its_chance_repeats_have_none(log, history, nulls):
    log.write(0, *(Put("t", str(number), {"x": -1}) for number in range(300)))

    # A notebook makes four slow edits. Then it rewrites all 300 rows in a burst, with most values twice.
    notebook = log.open("notebook")
    for number in range(4):
        log.write(notebook, Put("t", str(number), {"x": 700 + number}))
        log.cluster.now_ns += 60 * SECOND
    new_values = [None] * nulls + [number % 150 for number in range(nulls, 300)]
    burst = [log.write(notebook, Put("t", str(number), {"x": new})) for number, new in enumerate(new_values)]

    lines = lines_of(history("t", "--field=x"))

    # The nulls have a line, if there are any. Then come the edits, the burst, and both together.
    null_line = [nulls] if nulls else []
    assert counts_of(lines) == [*null_line, 4, 300, 4 + 300]
    burst_line = lines[-2]
    assert burst_line.options[:4] == ["--from", str(burst[0] - 1), "--to", str(burst[-1])]
    assert [count_selected(history, line) for line in lines] == counts_of(lines)


def test_a_rare_value_in_steady_traffic_keeps_its_line(log, history):
    site = log.open("site")
    for number in range(81):
        log.write(site, Put("t", "k", {"x": None if number in (30, 50) else number}))
        log.cluster.now_ns += SECOND

    # One line for the two nulls, and one for all updates after the insert.
    assert counts_of(lines_of(history("t", "--field=x"))) == [2, 80]


def test_a_sample_has_the_path_inside_a_map_and_an_unknown_field_is_named(log, history):
    update_rows(log, 0, {"prefs": {"lang": "de"}}, [{"prefs": {"lang": lang}, "a=b": 1} for lang in "ab"])

    [line] = lines_of(history("t", "--field=prefs"))
    assert 'prefs.lang: "de"' in line.description
    assert "a=b" not in line.description

    # --where cannot name a field that contains "=".
    [line] = lines_of(history("t", "--field=a=b"))
    assert line.changes == 2
    assert "--where" not in line.options

    # A path is not a field. The note lists the fields that exist.
    note = history("t", "--field=prefs.lang").err
    assert all(repr(name) in note for name in ("prefs.lang", "prefs", "a=b"))


@pytest.mark.parametrize("words", [[], ["t", "--field=y"], ["t", "--only=deleted"]], ids=str)
def test_refusals(admin, log, words):
    assert admin("history", *words, "--field=x", "--repo", log.repo().location).code == BadInput.exit_code


def test_workers_share_their_lines_and_omitted_lines_are_named(log, history):
    for _ in range(8):
        update_rows(log, log.open("site"), {}, [{"logins": 1}, {"theme": 1}] * 2 + [{"role": None}])

    summary = history("--writer=site")

    assert counts_of(lines_of(summary)) == [16, 16, 8]  # logins, theme and role, over all eight workers
    assert "--field" in summary.out
    assert re.search(r"t: .*updated role, theme", history("--writer=site", "--limit=1").out)


@pytest.mark.parametrize("stamps", [["today"] * 2, ["x" * 70, "y" * 70]])
def test_a_timestamp_does_not_hide_the_sample_of_another_field(log, history, stamps):
    new_values = [{"at": stamp, "total": 100 + number} for number, stamp in enumerate(stamps)]
    update_rows(log, 0, {"at": "", "total": 1}, new_values)

    assert "total: 1 -> 100" in history("t").out
