"""The tables of performance.md and the README show the committed runs, and the page's command works."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from bench.catalog import benchmarks
from bench.figures.render import PAGES, filled, read_results
from bench.figures.tables import TABLES
from tests.support import programs
from tests.support.pages import DOCS, blocks

pytestmark = pytest.mark.integration

PAGE = DOCS / "internals/performance.md"
EMPTY_TABLE = "<!-- figures: readme -->\n<!-- end of figures -->"


def put_single(*rounds):
    """Return the results of one run, whose rounds have these pairs of neumann's and etcd's latencies."""
    sides = [{"ours": {"p50_ms": ours}, "theirs": {"p50_ms": theirs}} for ours, theirs in rounds]
    return {"put_single": {"name": "put_single", "options": "", "rounds": sides}}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_the_tables_show_the_committed_runs(page: Path) -> None:
    text = page.read_text()

    assert "<!-- figures: " in text
    assert text == filled(text, read_results()), "run: python -m bench.figures"


def test_every_table_is_on_a_page_and_has_rows() -> None:
    marked = {name for page in PAGES for name in re.findall(r"<!-- figures: (\w+)", page.read_text())}
    measured = read_results().keys()

    assert marked == {*TABLES, "machines"}
    assert [name for name, rows in TABLES.items() if not any(row.benchmark in measured for row in rows)] == []
    assert {row.benchmark for row in TABLES["readme"]} <= measured


def test_the_committed_runs_are_full_ones_on_a_supported_python() -> None:
    for name, result in read_results().items():
        major, minor, _ = result["machine"]["python"].split(".")
        assert (int(major), int(minor)) >= (3, 14), name
        assert "--quick" not in result["options"], name


def test_every_named_benchmark_exists() -> None:
    text = PAGE.read_text()
    in_last_columns = set(re.findall(r"\| `(?!scripts/)(\w+)[^`]*` \|$", text, re.MULTILINE))
    in_commands = set(re.findall(r"scripts/bench (\w+)", text))
    in_rows = {row.benchmark for rows in TABLES.values() for row in rows}

    assert in_last_columns
    assert in_commands
    assert in_last_columns | in_commands | in_rows <= benchmarks().keys()


@pytest.mark.parametrize(
    ("rounds", "cells"),
    [
        pytest.param([(1, 2), (2, 8), (10, 30)], "2.0 ms | etcd 3.4: 8.0 ms | 3.0x", id="the median ratio"),
        pytest.param([(1.234, 1)], "1.2 ms | etcd 3.4: 1.0 ms | 0.81x, a tie", id="a tie"),
        pytest.param([(1234, 10)], "1,200 ms | etcd 3.4: 10 ms | 0.0081x, worse", id="a loss"),
    ],
)
def test_a_row_compares_the_sides_round_by_round(rounds, cells) -> None:
    assert f"| {cells} | `put_single` |" in filled(EMPTY_TABLE, put_single(*rounds))


def test_a_run_without_its_peer_is_refused() -> None:
    results = put_single((1, 2))
    del results["put_single"]["rounds"][0]["theirs"]

    with pytest.raises(ValueError, match="put_single"):
        filled(EMPTY_TABLE, results)


def test_two_runs_of_one_benchmark_are_refused(tmp_path: Path) -> None:
    for name in ("old.json", "new.json"):
        (tmp_path / name).write_text(json.dumps([{"name": "put_single"}]))

    with pytest.raises(ValueError, match="put_single"):
        read_results(tmp_path)


@pytest.mark.release("benchmarks")
def test_the_command(tmp_path: Path) -> None:
    programs.require("go")
    [block] = [block for block in blocks(PAGE) if block.language == "sh"]
    command = block.text.replace("scripts/bench", str(DOCS.parent / "scripts/bench"))

    done = subprocess.run(["bash", "-ec", command], cwd=tmp_path, capture_output=True, text=True)

    assert done.returncode == 0, done.stderr
    [result] = json.loads((tmp_path / "figures.json").read_text())
    assert result.keys() == {
        "name",
        "ours",
        "peer",
        "theirs",
        "ratio",
        "rounds",
        "options",
        "machine",
        "took_s",
    }
    if result["ratio"] is not None:  # etcd is installed
        assert done.stdout.startswith(result["name"])
