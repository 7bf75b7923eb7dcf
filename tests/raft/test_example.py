"""docs/examples/raft.py shows what it says."""

import re
import runpy
from pathlib import Path

EXAMPLE = Path(__file__).parents[2] / "docs/examples/raft.py"


def test_the_uncommitted_entry_of_an_isolated_leader_is_replaced(capsys):
    runpy.run_path(str(EXAMPLE), run_name="__main__")
    _, *steps = capsys.readouterr().out.split("\n\n")
    logs = [sorted(re.findall(r"term \d+  (.*)", step)) for step in steps]
    first = "[1 no-op] [1 x=1]"
    isolated, elected, last = f"{first} [1 x=2]?", f"{first} [2 no-op]", f"{first} [2 no-op] [2 x=3]"
    assert logs == [
        ["[1 no-op]"] * 3,
        [first] * 3,
        [first, first, isolated],
        [isolated, elected, elected],
        [isolated, last, last],
        [last] * 3,
    ]
    assert [step.count("  leader  ") for step in steps] == [1] * 6
