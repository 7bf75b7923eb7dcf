"""The history of an old row in a repository with 30 daily backups, against the replay of one day."""

from __future__ import annotations

import shutil
import time

import neumann
from bench.harness.measured import Measured, Round, growth, progress, tell
from bench.harness.stage import OURS, Stage
from tests.support.aged_repository import OLD_KEY, TABLE, write_month

_SEGMENTS_A_DAY = 48


def measure(stage: Stage) -> Measured:
    """The row changed on one day. A full day of log follows the last backup, and any history replays that."""
    root = stage.root / "old_row"
    progress("old_row: writing a month of log")
    entries_a_day = write_month(root, _SEGMENTS_A_DAY, 200 if stage.quick else 1000)
    repo = neumann.Repository(root)
    repo.open_at("latest", download=False).close()  # loads the modules
    rounds: list[Round] = []
    for number in range(1, stage.rounds + 1):
        rounds.append({OURS: _time_history(repo, entries_a_day)})
        tell("old_row", number, stage.rounds, rounds[-1])
    shutil.rmtree(root)
    meaning = f"the CPU time of replaying one day of {entries_a_day:,} entries, for the history of 30 days"
    return Measured("old_row", meaning, tuple(rounds), growth("history_cpu_s", "one_day_cpu_s"))


def _time_history(repo: neumann.Repository, entries_a_day: int) -> dict[str, float]:
    """A day is too short for helper processes, so this process does all the work."""
    totals: list[int] = []
    begin = time.process_time()
    repo.open_at("latest", download=False).close()
    opened = time.process_time()
    changes = list(repo.history(TABLE, OLD_KEY, progress=lambda _, total: totals.append(total)))
    assert len(changes) == 1
    return {
        "one_day_cpu_s": opened - begin,
        "history_cpu_s": time.process_time() - opened,
        "days_replayed": totals[-1] / entries_a_day,
    }
