"""Turns the results of the runs into Markdown tables, and puts them between the markers of a page.

A table stands between the lines `<!-- figures: NAME -->` and `<!-- end of figures -->`. NAME is a key of
`TABLES`, or `machines` for the table that describes the runs.
"""

import json
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from decimal import Decimal
from pathlib import Path
from statistics import median
from typing import Any

from bench.figures.tables import TABLES, Row, Unit
from bench.harness.stage import OURS

RUNS = Path(__file__).resolve().parent
PAGES = (RUNS.parents[1] / "README.md", RUNS.parents[1] / "docs/internals/performance.md")
_MARKED = re.compile(r"(<!-- figures: (\w+) -->\n).*?(<!-- end of figures -->)", re.DOTALL)
_TIE_MIN, _TIE_MAX = Decimal("0.8"), Decimal("1.25")

Results = Mapping[str, Mapping[str, Any]]
"""What `scripts/bench --json` has written for each benchmark, by its name."""


def read_results(directory: Path = RUNS) -> Results:
    """Return the results of all runs in the directory. No benchmark may be in two of them."""
    results = {}
    for file in sorted(directory.glob("*.json")):
        for result in json.loads(file.read_text()):
            if result["name"] in results:
                raise ValueError(f"{file} is not the only run with {result['name']}; delete the older result")
            results[result["name"]] = result
    return results


def filled(page: str, results: Results) -> str:
    """Return the text of a page with each marked table written anew."""

    def replace(marked: re.Match[str]) -> str:
        opening, name, closing = marked.groups()
        table = _machines(results) if name == "machines" else _figures(TABLES[name], results)
        return f"{opening}\n{table}\n\n{closing}"

    return _MARKED.sub(replace, page)


def _figures(rows: Sequence[Row], results: Results) -> str:
    """Return a table of those rows whose benchmarks have run."""
    has_peers = any(row.peer for row in rows)
    header = ["workload", "neumann", *(["compared with", "ratio"] if has_peers else []), "`scripts/bench`"]

    lines = []
    for row in rows:
        if (result := results.get(row.benchmark)) is None:
            continue
        ours = _values(result, OURS, row.figure)
        comparison = _comparison(row, result, ours) if row.peer else ["", ""]
        command = f"{row.benchmark} {result['options']}".strip()
        lines.append([row.text, _median(ours, row.unit), *(comparison if has_peers else []), f"`{command}`"])
    return _table(header, lines)


def _comparison(row: Row, result: Mapping[str, Any], ours: Sequence[float]) -> list[str]:
    """Return the cells with the peer's figure, and with the median of the rounds' ratios."""
    theirs = _values(result, row.peer_side, row.peer_figure or row.figure)
    dividends, divisors = (ours, theirs) if row.unit.is_rate else (theirs, ours)
    ratio = median(dividend / divisor for dividend, divisor in zip(dividends, divisors, strict=True))

    shown = _rounded(ratio, digits=2)
    verdict = ", worse" if shown < _TIE_MIN else ", a tie" if shown <= _TIE_MAX else ""
    return [f"{row.peer}: {_median(theirs, row.unit)}", f"{shown:,f}x{verdict}"]


def _values(result: Mapping[str, Any], side: str, figure: str) -> list[float]:
    """Return a figure of each round that has it."""
    values = [sides[side][figure] for sides in result["rounds"] if figure in sides.get(side, {})]
    if not values:
        raise ValueError(
            f"{result['name']} has no figure {figure} of {side}; run it again with all its peers"
        )
    return values


def _median(values: Sequence[float], unit: Unit) -> str:
    return f"{_rounded(median(values) * unit.factor, unit.digits):,f}{unit.suffix}"


def _rounded(value: float, digits: int) -> Decimal:
    """Round to that many significant digits, and keep trailing zeros."""
    return Decimal(f"{value:.{digits - 1}e}") if value else Decimal(0)


def _machines(results: Results) -> str:
    """Return a table with a row for each run, which its description of the machine identifies."""
    runs = defaultdict(list)
    for name, result in results.items():
        machine = result["machine"]
        cells = (
            machine["processor"],
            str(machine["cores"]),
            machine["python"],
            f"{machine['fdatasync_us']:,} µs on {machine['file_system']}",
        )
        runs[cells].append(f"`{name}`")

    header = ["benchmarks", "processor", "cores", "Python", "fdatasync of 4 KiB"]
    return _table(header, ([", ".join(names), *cells] for cells, names in runs.items()))


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(cells)} |" for cells in (header, *rows)]
    lines.insert(1, "|---" * len(header) + "|")
    return "\n".join(lines)
