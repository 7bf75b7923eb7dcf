"""Seconds and requests of commands on a month-old repository on S3, beside one that is two days old."""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from pathlib import Path

from bench.harness.measured import Measured, Round, growth, progress, tell
from bench.harness.stage import OURS, Stage
from neumann.format.times import time_text
from tests.support.aged_repository import LAST_POINT, TABLE, time_of, write_aged
from tests.support.bucket import LOCATION, Bucket, serving
from tests.support.cluster import BIN

_DAY, _LATENCY_S = 1440, 0.03


def measure(stage: Stage) -> Measured:
    """Both repositories have a day of log after their last backup: 1,440 segments."""
    root, days = stage.root / "aged_repository", 4 if stage.quick else 30
    progress(f"aged_repository: writing {days * _DAY:,} segments")
    write_aged(root / "old", days * _DAY, _DAY)
    write_aged(root / "new", 2 * _DAY, _DAY)
    restore = ("wal-replay", "--node-id", "n1", "--to", str(root / "restored"))
    recently = time_text(time_of(days * _DAY - 100))
    commands = {
        "restore": (*restore, "--until", "latest"),
        "restore_name": (*restore, "--until-name", LAST_POINT),
        "export": ("export", TABLE, "--until", recently),
        "search": ("wal-search", "--key", "none", "--from", time_text(time_of((days - 1) * _DAY))),
        "list": ("backup-list",),
    }
    rounds: list[Round] = []
    with serving(root / "old", _LATENCY_S) as old, serving(root / "new", _LATENCY_S) as new:
        for number in range(1, stage.rounds + 1):
            figures = _run(new, "restore_two_days_old", commands["restore"], root)
            for name, words in commands.items():
                figures |= _run(old, name, words, root)
            if number == stage.rounds and (stage.quick or stage.large):  # it reads every segment
                figures |= _run(old, "drill", ("drill",), root) | {"drill_in_parallel": old.peak}
            rounds.append({OURS: figures})
            tell("aged_repository", number, stage.rounds, rounds[-1])
    shutil.rmtree(root)
    meaning = f"as long to restore after {days} days as after two"
    return Measured("aged_repository", meaning, tuple(rounds), growth("restore_s", "restore_two_days_old_s"))


def _run(bucket: Bucket, name: str, words: tuple[str, ...], root: Path) -> dict[str, float]:
    shutil.rmtree(root / "restored", ignore_errors=True)
    bucket.reset()
    started_s = time.perf_counter()
    command = [str(BIN / "neumann-admin"), *words, "--repo", LOCATION, "--quiet"]
    subprocess.run(command, env=os.environ | bucket.environ, stdout=subprocess.DEVNULL, check=True)
    return {f"{name}_s": time.perf_counter() - started_s, f"{name}_requests": bucket.requests}
