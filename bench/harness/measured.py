"""A benchmark with its own named figures: how they become a ratio, JSON, and lines for people.

compare.py is for a load on two clusters. This is for everything else: one side alone at two sizes, or our
library beside another one. A round is measured completely before the next one begins. The ratio is the median
of the rounds' ratios, because the speed of the machine changes.
"""

from __future__ import annotations

import statistics
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from bench.harness.stage import OURS, THEIRS

Numbers = Mapping[str, float]
"""One side's figures in one round. Each name ends with its unit."""
Round = Mapping[str, Numbers]
"""Side -> its figures."""


@dataclass(frozen=True, slots=True)
class Measured:
    """`meaning` says in words what is divided by what. `peer` is "" if only ours is measured."""

    name: str
    meaning: str
    rounds: tuple[Round, ...]
    ratio_of: Callable[[Round], float]
    peer: str = ""
    more_ratios: tuple[tuple[str, str], ...] = ()
    """(a figure of ours that is a ratio too, its meaning), to be printed below the first."""

    @classmethod
    def of_ratios(
        cls, name: str, meanings: Mapping[str, str], rounds: Sequence[Round], peer: str
    ) -> Measured:
        """For several ratios, which are figures of ours and the keys of `meanings`. The first is `ratio`."""
        (figure, meaning), *more = meanings.items()
        return cls(name, meaning, tuple(rounds), lambda one: one[OURS][figure], peer, tuple(more))

    @property
    def ratio(self) -> float | None:
        """The median over the rounds that have all necessary figures; None if no round has."""
        found = []
        for one in self.rounds:
            try:
                found.append(self.ratio_of(one))
            except KeyError:
                continue
        return statistics.median(found) if found else None

    def side(self, side: str) -> dict[str, float] | None:
        """Each figure's median over the rounds that have it."""
        seen = [one[side] for one in self.rounds if side in one]
        figures = {name for one in seen for name in one}
        medians = {
            name: statistics.median(one[name] for one in seen if name in one) for name in sorted(figures)
        }
        return medians or None

    def to_json(self) -> dict[str, Any]:
        """The object of `--json`; the same keys as compare.Result's."""
        return {
            "name": self.name,
            "ours": self.side(OURS),
            "peer": self.peer or None,
            "theirs": self.side(THEIRS),
            "ratio": self.ratio,
            "rounds": [{side: dict(numbers) for side, numbers in one.items()} for one in self.rounds],
        }

    def ratio_line(self) -> str:
        """What a person reads first: a line for each ratio."""
        if self.ratio is None:
            return self.name
        ours = self.side(OURS) or {}
        more = [(ours[figure], meaning) for figure, meaning in self.more_ratios if figure in ours]
        ratios = [(self.ratio, self.meaning), *more]
        return "\n".join(
            f"{self.name:24} {ratio:6.{3 if ratio < 0.1 else 2}f}x {meaning}" for ratio, meaning in ratios
        )

    def lines(self) -> list[str]:
        """A line for each figure and side."""
        found = []
        for side, who in ((OURS, "neumann"), (THEIRS, self.peer)):
            for name, value in (self.side(side) or {}).items():
                found.append(f"{self.name:24} {who:20} {name:32} {number_text(value):>14}")
        return found


def number_text(value: float) -> str:
    """Four significant digits, or all digits of a large number."""
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.4g}"


def rate_ratio(figure: str) -> Callable[[Round], float]:
    """Ours over theirs, for a figure of which more is better."""
    return lambda one: one[OURS][figure] / one[THEIRS][figure]


def growth(large: str, small: str) -> Callable[[Round], float]:
    """For a cost that should be flat: ours at the large size over ours at the small one."""
    return lambda one: one[OURS][large] / one[OURS][small]


def progress(line: str) -> None:
    """Print to standard error during the measurement."""
    print(line, file=sys.stderr, flush=True)


def tell(name: str, number: int, rounds: int, one: Round) -> None:
    """Print a line about a finished round."""
    sides = "; ".join(
        ", ".join(f"{figure} {number_text(value)}" for figure, value in numbers.items())
        for numbers in one.values()
    )
    progress(f"{name}: round {number}/{rounds} {sides}")
