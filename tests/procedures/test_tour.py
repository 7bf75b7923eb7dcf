"""The tour of the code (docs/internals/tour.md) matches the source, and its examples work.

The tour consists of numbered "stops". Each has an excerpt: a block whose language is `python PATH`, which
quotes lines of that file, and omits others with `...`.
"""

import pydoc
import re
import sys

import pytest

from tests.support.cluster import Cluster, must
from tests.support.pages import DOCS, blocks
from tests.support.releases import ROOT, copy_this

TOUR = DOCS / "internals/tour.md"
EXCERPTS = [block for block in blocks(TOUR) if block.language.startswith("python ")]


def stripped_lines(text):
    """Remove the indentation, and put a newline at both ends, so that only whole lines match."""
    return "".join(f"\n{line.strip()}" for line in text.strip().splitlines()) + "\n"


def test_each_named_function_is_defined_in_its_file():
    links = re.findall(r"\[`([\w.]+)`\]\(\.\./\.\./(neumann/\S+)\.py\)", TOUR.read_text())
    assert ("LogWriter._drain", "neumann/storage/wal/writer") in links

    for name, file in links:
        module = file.replace("/", ".")
        assert getattr(pydoc.locate(f"{module}.{name}"), "__module__", None) == module, name


@pytest.mark.parametrize("excerpt", EXCERPTS, ids=lambda block: block.language.split()[1])
def test_an_excerpt_has_the_lines_of_its_file_in_order(excerpt):
    source = stripped_lines((ROOT / excerpt.language.split()[1]).read_text())

    position = 0
    for quoted in re.split(r"(?m)^ *\.\.\.$", excerpt.text):
        position = source.find(stripped_lines(quoted), position)
        assert position >= 0, quoted


def test_each_stop_has_an_excerpt_and_something_to_run():
    stops = re.findall(r"(?ms)^### \d+\..*?(?=^##)", TOUR.read_text())
    assert len(stops) == len(EXCERPTS) > 0
    assert all("`scripts/test " in stop or "```sh" in stop for stop in stops)

    # The tests that the stops suggest exist.
    suggested = re.findall(r"`scripts/test ([^\s`]+)(?: -k (\w+))?`", TOUR.read_text())
    assert suggested
    for path, keyword in suggested:
        files = (ROOT / path).glob("test_*.py") if (ROOT / path).is_dir() else [ROOT / path]
        assert any(f"def test_{keyword}" in file.read_text() for file in files), path


@pytest.mark.integration
def test_the_commands_run(tmp_path):
    (tmp_path / ".venv").symlink_to(sys.prefix)
    (tmp_path / "docs").symlink_to(DOCS)

    commands = [block.text for block in blocks(TOUR) if block.language == "sh"]
    inspected, elected = (
        must(["env", "-C", tmp_path, f"TMPDIR={tmp_path}", "bash", "-ec", text]) for text in commands
    )

    # The first command prints log frames, of which the page shows some. The second runs an election.
    (shown,) = (block.text for block in blocks(TOUR) if block.language == "text")
    frame = re.compile(r"kind (\w+)  first_index (\d+) .* chain [0-9a-f]+")
    assert frame.findall(inspected)[:2] == frame.findall(shown)[:2] == [("noop", "1"), ("data", "2")]
    assert "leader" in elected


@pytest.mark.release("procedures")
def test_the_first_change_adds_its_route(tmp_path):
    """The tour's exercise adds an admin operation. Apply it to a copy of the source, and call its route."""
    (addition,) = (block.text for block in blocks(TOUR) if block.language == "python")
    changed = copy_this(tmp_path / "clone")
    with (changed.directory / "neumann/node/admin/operations.py").open("a") as operations:
        operations.write(addition)

    with Cluster(tmp_path, ids=("n1",)) as cluster:
        cluster.start("--bootstrap", launcher=changed.launcher)
        assert cluster["n1"].request("GET", "/admin/term").body["term"] >= 1
