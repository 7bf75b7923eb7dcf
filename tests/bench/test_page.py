"""docs/internals/performance.md: its command works as printed, and the benchmarks that it names exist."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from bench.catalog import benchmarks
from tests.support import programs
from tests.support.pages import DOCS, blocks

pytestmark = pytest.mark.integration

PAGE = DOCS / "internals/performance.md"


def test_every_named_benchmark_exists() -> None:
    text = PAGE.read_text()
    in_tables = set(re.findall(r"^\| (\w+) \|", text, re.MULTILINE)) - {"name"}
    in_lists = set(re.findall(r"^- `(\w+)[^`]*`:", text, re.MULTILINE))

    assert in_tables
    assert in_lists
    assert in_tables | in_lists <= benchmarks().keys()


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
