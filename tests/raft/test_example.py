"""The example docs/examples/raft.py prints the logs that its text describes.

After each step it prints the log of each of three nodes. "[1 x=2]?" is an uncommitted entry of term 1.
"""

import re
import runpy
from pathlib import Path

EXAMPLE = Path(__file__).parents[2] / "docs/examples/raft.py"


def test_the_uncommitted_entry_of_an_isolated_leader_is_replaced(capsys):
    runpy.run_path(str(EXAMPLE), run_name="__main__")

    _, *steps = capsys.readouterr().out.split("\n\n")
    logs = [sorted(re.findall(r"term \d+  (.*)", step)) for step in steps]

    first = "[1 no-op] [1 x=1]"
    isolated = f"{first} [1 x=2]?"
    elected = f"{first} [2 no-op]"
    last = f"{first} [2 no-op] [2 x=3]"

    assert logs == [
        ["[1 no-op]"] * 3,
        [first] * 3,
        [first, first, isolated],  # The isolated leader appends an entry.
        [isolated, elected, elected],  # The others elect a new leader.
        [isolated, last, last],
        [last] * 3,  # The old leader is back, and its entry is replaced.
    ]
    assert [step.count("  leader  ") for step in steps] == [1] * 6
