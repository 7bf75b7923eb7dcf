"""How a benchmark is measured: how long, in which directory, and which sides take part."""

from dataclasses import dataclass
from pathlib import Path

OURS, THEIRS = "ours", "theirs"
ROUNDS, QUICK_ROUNDS = 3, 2


@dataclass(frozen=True, slots=True)
class Stage:
    """The options of a run. Each benchmark makes its own directories under `root`."""

    root: Path
    rounds: int = ROUNDS
    """The number of pairs of rounds, ours and theirs."""
    seconds: float = 5.0
    """The measured time of a round."""
    warmup_s: float = 1.0
    """The time before a round, which does not count."""
    sides: tuple[str, ...] = (OURS, THEIRS)
    profile: Path | None = None
    """The directory for a cProfile of each node's loop; the figures of such a run don't count."""
    quick: bool = False
    """Also use smaller stores, where a benchmark is about sizes."""
    large: bool = False
    """Also use the largest stores."""
    megabytes: int | None = None
    """Replaces the size of `store_size`, `aged_store`, `small_volume`, `memory` or `write_amplification`."""
    keep: Path | None = None
    """The directory in which `busy_store` keeps its repositories for later runs."""
    prepare: bool = False
    """Only create those repositories."""
    against: str | None = None
    """An earlier release to measure too. In a load on a cluster, it replaces the usual peer."""
    combination: str | None = None
    """The only size of values and kind of repository that `memory` measures."""

    def options(self) -> str:
        """Return the options of `scripts/bench` that repeat these figures. None of them names a path."""
        options = {
            "--quick": self.quick,
            "--large": self.large,
            f"--rounds {self.rounds}": self.rounds != (QUICK_ROUNDS if self.quick else ROUNDS),
            f"--combination {self.combination}": self.combination,
            f"--megabytes {self.megabytes}": self.megabytes,
            f"--against {self.against}": self.against,
            f"--only {self.sides[0]}": len(self.sides) == 1,
            "--profile DIR": self.profile,
        }
        return " ".join(option for option, is_given in options.items() if is_given)
