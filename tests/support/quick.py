"""Selects the tests that tests/quick.txt names."""

import re
from pathlib import Path

_LINES = (Path(__file__).parents[1] / "quick.txt").read_text().splitlines()
INCLUDED = [line for line in _LINES if line.startswith("tests/")]
EXCLUDED = [line[1:] for line in _LINES if line.startswith("!")]


def _pattern(entries: list[str]) -> re.Pattern[str]:
    return re.compile("|".join(re.escape(entry).replace(r"\*", ".*") + r"($|/|::|\[)" for entry in entries))


_IS_INCLUDED, _IS_EXCLUDED = _pattern(INCLUDED).match, _pattern(EXCLUDED).match


def is_quick(node_id: str) -> bool:
    return bool(_IS_INCLUDED(node_id)) and not _IS_EXCLUDED(node_id)
