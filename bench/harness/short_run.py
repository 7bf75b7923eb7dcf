"""One run of an application without a volume: `python -m bench.harness.short_run DIRECTORY REPOSITORY`."""

from __future__ import annotations

import json
import sys
import time

import neumann.sync
from neumann.errors import Unavailable

KEEP_DAYS = 36_500
"""The dates of an aged repository are years ago, so the default retention would expire nearly all of it."""


def run(directory: str, repository: str) -> dict[str, float]:
    """Time an open, one write and a close. A `close` that runs out of time is a result too."""
    started_s = time.perf_counter()
    db = neumann.sync.open(directory, protect=repository, restore_if_missing=True, keep_full_days=KEEP_DAYS)
    opened_s = time.perf_counter()
    db.put("runs", "last", 1)
    written_s = time.perf_counter()
    failed_closes = 0
    try:
        db.close()
    except Unavailable as error:
        print(error, file=sys.stderr)
        failed_closes = 1
    return {
        "run_open_s": opened_s - started_s,
        "run_write_s": written_s - opened_s,
        "run_close_s": time.perf_counter() - written_s,
        "run_failed_closes": failed_closes,
    }


if __name__ == "__main__":
    print(json.dumps(run(*sys.argv[1:])))
