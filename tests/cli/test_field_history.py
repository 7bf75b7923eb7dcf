"""`history --field`, and the summary's ways to it."""

import random
import re
import shlex

import pytest

from neumann import Delete, Put
from neumann.client.undo.conditions import match_key, matches, number_of, wanted_value
from neumann.errors import BadInput

ALIKE = [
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
"""One --where matches the values of each list."""


def lines_of(ended):
    """The count, the description and the command's options of each line."""
    lines = re.findall(r"Z +(\d+) +(.*)\n +neumann-admin revert (.*)", ended.out)
    return [
        (int(count), text, shlex.split(options.replace("--table ", ""))) for count, text, options in lines
    ]


def update(log, session, old, news):
    log.write(0, *(Delete("t", str(number)) for number in range(len(news))))
    log.write(0, *(Put("t", str(number), old) for number in range(len(news))))
    for number, new in enumerate(news):
        log.write(session, Put("t", str(number), new))


def test_values_have_one_key_if_and_only_if_one_condition_matches_them():
    values = [value for alike in ALIKE for value in alike]
    for one in values:
        wanted = wanted_value(one if number_of(one) is None else number_of(one))
        for other in values:
            assert (match_key(one) == match_key(other)) == matches(other, wanted), (one, other)


@pytest.mark.integration
def test_each_value_has_a_line_whose_command_selects_what_it_counts(log, history):
    news = [{"x": value, "other": number} for alike in ALIKE for value in alike for number in (0, 1)]
    news += [{"x": "once"}, *[{"x": "long" * 5000}, {"x": "3." + "0" * 5000}, {}, "not a map"] * 2]
    random.Random(1).shuffle(news)
    update(log, log.open("site"), {"x": "old", "other": 0}, [*news, {"x": "old", "other": 1}])
    lines = lines_of(history("t", "--field=x", "--limit=99"))
    counts = sorted((2 * len(alike) for alike in ALIKE), reverse=True)
    assert [count for count, _, _ in lines] == [*counts, len(news)]
    assert any("x=01234" in options for _, _, options in lines)
    for count, _, options in lines:
        assert "--field" in options
        assert len(history(*options, "--format=json").out.splitlines()) == count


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
    old = {"x": 1, "y": 1}
    for _ in range(2):
        update(log, log.open("site"), old, [old | {"x": 0}, {"x": 0, "y": 2}, old | {"x": 5}])
    update(log, 0, old, [old | {"x": 0}])
    lines = lines_of(history(*words, "--field=x"))
    assert [count for count, _, _ in lines] == counts
    assert [len(history(*options, "--format=json").out.splitlines()) for _, _, options in lines] == counts


@pytest.mark.integration
@pytest.mark.parametrize("nulls", [0, 12])
def test_a_burst_has_a_line_without_the_earlier_edits_and_its_chance_repeats_have_none(log, history, nulls):
    log.write(0, *(Put("t", str(number), {"x": -1}) for number in range(300)))
    notebook = log.open("notebook")
    for number in range(4):
        log.write(notebook, Put("t", str(number), {"x": 700 + number}))
        log.cluster.now_ns += 60 * 10**9
    news = [None] * nulls + [number % 150 for number in range(nulls, 300)]
    burst = [log.write(notebook, Put("t", str(number), {"x": new})) for number, new in enumerate(news)]
    lines = lines_of(history("t", "--field=x"))
    counts = [count for count, _, _ in lines]
    assert counts == [nulls] * bool(nulls) + [4, 300, 304]
    assert lines[-2][2][:4] == ["--from", str(burst[0] - 1), "--to", str(burst[-1])]
    assert [len(history(*options, "--format=json").out.splitlines()) for _, _, options in lines] == counts


def test_a_rare_value_in_steady_traffic_keeps_its_line(log, history):
    site = log.open("site")
    for number in range(81):
        log.write(site, Put("t", "k", {"x": None if number in (30, 50) else number}))
        log.cluster.now_ns += 10**9
    assert [count for count, _, _ in lines_of(history("t", "--field=x"))] == [2, 80]


def test_a_sample_has_the_path_inside_a_map_and_an_unknown_field_is_named(log, history):
    update(log, 0, {"prefs": {"lang": "de"}}, [{"prefs": {"lang": lang}, "a=b": 1} for lang in "ab"])
    [(_, text, _)] = lines_of(history("t", "--field=prefs"))
    assert 'prefs.lang: "de"' in text
    assert "a=b" not in text
    [(count, _, options)] = lines_of(history("t", "--field=a=b"))
    assert count == 2
    assert "--where" not in options
    note = history("t", "--field=prefs.lang").err
    assert all(repr(name) in note for name in ("prefs.lang", "prefs", "a=b"))


@pytest.mark.parametrize("words", [[], ["t", "--field=y"], ["t", "--only=deleted"]], ids=str)
def test_refusals(admin, log, words):
    assert admin("history", *words, "--field=x", "--repo", log.repo().location).code == BadInput.exit_code


def test_workers_share_their_lines_and_omitted_lines_are_named(log, history):
    for _ in range(8):
        update(log, log.open("site"), {}, [{"logins": 1}, {"theme": 1}] * 2 + [{"role": None}])
    summary = history("--writer=site")
    assert [count for count, _, _ in lines_of(summary)] == [16, 16, 8]
    assert "--field" in summary.out
    assert re.search(r"t: .*updated role, theme", history("--writer=site", "--limit=1").out)


@pytest.mark.parametrize("stamps", [["today"] * 2, ["x" * 70, "y" * 70]])
def test_a_timestamp_does_not_hide_the_sample_of_another_field(log, history, stamps):
    news = [{"at": stamp, "total": 100 + number} for number, stamp in enumerate(stamps)]
    update(log, 0, {"at": "", "total": 1}, news)
    assert "total: 1 -> 100" in history("t").out
