"""The summary of a table's history against the diff of the same changes, in CPU time."""

from __future__ import annotations

import random
import time

import neumann
import neumann.sync
from bench.harness import filled
from bench.harness.measured import Measured, Round, growth, progress, tell
from bench.harness.stage import OURS, Stage
from neumann.backup.files.access import opened
from neumann.offline.changes.summary import summarize

_ROWS = 1_000_000
_QUICK_ROWS = 50_000
_BATCH_ROWS = 1000
_PROTECT_S = 300.0


def measure(stage: Stage) -> Measured:
    """Each row is updated once. The first tenth has an entry each, which costs a summary most."""
    rows = _QUICK_ROWS if stage.quick else _ROWS
    root = stage.root / "summary"
    (root / "backups").mkdir(parents=True)
    repo = neumann.Repository(root / "backups")
    rng = random.Random(1)
    orders = [{"total": rng.randrange(1, 10_000), "state": "paid", "note": "x" * 50} for _ in range(100)]

    def put(number: int, **fields: int) -> neumann.Put:
        return neumann.Put(filled.TABLE, filled.key(number), orders[number % len(orders)] | fields)

    with neumann.sync.open(root / "data", protect=repo.location) as db:
        progress(f"summary: writing and updating {rows:,} rows")
        for first in range(0, rows, _BATCH_ROWS):
            db.batch(put(number) for number in range(first, first + _BATCH_ROWS))
        db.backup(repo.location)
        since = db.index()
        for number in range(rows // 10):
            db.batch([put(number, total=0)])
        for first in range(rows // 10, rows, _BATCH_ROWS):
            db.batch(put(number, total=0) for number in range(first, first + _BATCH_ROWS))
        db.wait_protected(_PROTECT_S)
    rounds: list[Round] = []
    for number in range(1, stage.rounds + 1):
        rounds.append({OURS: _cpu_times(repo, since, rows)})
        tell("summary", number, stage.rounds, rounds[-1])
    meaning = f"CPU time of the summary of {rows:,} changed rows over that of their diff"
    return Measured("summary", meaning, tuple(rounds), growth("summary_cpu_s", "diff_cpu_s"))


def _cpu_times(repo: neumann.Repository, since: int, rows: int) -> dict[str, float]:
    """The diff's time does not include reading its result."""
    begin = time.process_time()
    with opened(repo.location, "") as (env, files):
        summary = summarize(env, files, filled.TABLE, since)
    summarized = time.process_time()
    with repo.diff(since, tables=[filled.TABLE]) as changes:
        compared = time.process_time()
        assert summary.changes == sum(1 for _ in changes) == rows
    return {"summary_cpu_s": summarized - begin, "diff_cpu_s": compared - summarized}
