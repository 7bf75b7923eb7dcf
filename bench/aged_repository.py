"""Seconds and requests of commands, and of a run without a volume, on a month-old repository on S3."""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from pathlib import Path

from bench.harness.baseline import install, run_module
from bench.harness.measured import Measured, Round, growth, progress, tell
from bench.harness.short_run import KEEP_DAYS
from bench.harness.stage import OURS, THEIRS, Stage
from neumann.backup.archive.log_keys import NO_END
from neumann.backup.files.access import opened
from neumann.backup.retention.policy import Keep
from neumann.config import BackupConfig
from neumann.format import history as history_format
from neumann.format import names
from neumann.format.times import time_text
from neumann.node.protection.probe import probe
from tests.support.aged_repository import LAST_POINT, TABLE, add_part, add_records, time_of, write_aged
from tests.support.bucket import LOCATION, Bucket, serving
from tests.support.cluster import BIN
from tests.support.environment import environment
from tests.support.relay import Direction, Relay
from tests.support.releases import ROOT
from tests.support.remotes import Store

_DAY, _LATENCY_S = 1440, 0.03
_ROWS_A_MINUTE, _LONG_SEGMENT_MINUTES = 20, 5


def measure(stage: Stage) -> Measured:
    """A second repository is two days old. Both have a day of log after their last backup: 1,440 segments
    and a part. A third has the writes of the old one in the longer segments of `archive_timeout = 300`.
    An earlier release does only the short run without a volume."""
    root, days = stage.root / "aged_repository", 4 if stage.quick else 30
    progress(f"aged_repository: writing {days * _DAY:,} segments")
    _write_repository(root / "old", days)
    _write_repository(root / "new", 2)
    _write_repository(root / "long_segments", days, _LONG_SEGMENT_MINUTES)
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
            sides = {OURS: figures | _runs_of_this_release(root)}
            if stage.against and THEIRS in stage.sides:
                release = install(stage.root, stage.against).directory
                sides[THEIRS] = _run_without_a_volume("run", release, root / "old")
            rounds.append(sides)
            tell("aged_repository", number, stage.rounds, rounds[-1])
    shutil.rmtree(root)
    meaning = f"as long to restore after {days} days as after two"
    ratio = growth("restore_s", "restore_two_days_old_s")
    more = (("long_segments_open_ratio", "as long to open with archive_timeout = 300 as with the default"),)
    return Measured("aged_repository", meaning, tuple(rounds), ratio, stage.against or "", more)


def _write_repository(directory: Path, days: int, segment_minutes: int = 1) -> None:
    segments_a_day = _DAY // segment_minutes
    write_aged(directory, days * segments_a_day, segments_a_day, _ROWS_A_MINUTE * segment_minutes)
    add_part(directory)
    add_records(directory, Keep.of(BackupConfig(keep_full_days=KEEP_DAYS)))
    _record_probe(directory)


def _record_probe(directory: Path) -> None:
    """Write the cache that a leader with `protect` keeps. It holds ETags, so this goes through a bucket."""
    [path] = directory.glob("wal/*.history")
    history = history_format.decode(path.read_bytes(), str(path))
    with serving(directory) as bucket, environment(bucket.environ), opened(LOCATION) as (_, repository):
        findings = None
        while findings is None or not findings.is_complete:
            findings = probe(repository, history, NO_END, findings, {})


def _runs_of_this_release(root: Path) -> dict[str, float]:
    long_segments = f"--archive-timeout={60 * _LONG_SEGMENT_MINUTES}"
    figures = _run_without_a_volume("run", ROOT, root / "old")
    figures |= _run_without_a_volume("long_segments", ROOT, root / "long_segments", long_segments)
    figures |= _run_without_a_volume("backed_up", ROOT, root / "old", "--wait-for-backup")
    return figures | {"long_segments_open_ratio": figures["long_segments_open_s"] / figures["run_open_s"]}


def _run_without_a_volume(name: str, release: Path, repository: Path, *flags: str) -> dict[str, float]:
    """The run writes to its repository, so it gets a copy. The names of its figures begin with `name`."""
    scratch = repository.with_name("run")
    copy = shutil.copytree(repository, scratch / "repository", copy_function=_link_or_copy)
    with (
        serving(copy) as bucket,
        Relay(bucket.server_port, up=Direction(_LATENCY_S / 2), down=Direction(_LATENCY_S / 2)) as relay,
        environment(Store(relay.port).environ),
    ):
        figures = run_module(release, "bench.harness.short_run", scratch / "data", LOCATION, *flags)
    shutil.rmtree(scratch)
    opened_s, closing_s = figures.pop("opened_at_s"), figures.pop("closing_at_s")
    figures |= {
        "requests": bucket.requests,
        "listing_requests": bucket.pages,
        "open_requests": sum(arrival_s < opened_s for arrival_s in bucket.arrivals_s),
        "close_requests": sum(arrival_s >= closing_s for arrival_s in bucket.arrivals_s),
    }
    return {f"{name}_{figure}": value for figure, value in figures.items()}


def _link_or_copy(source: str, target: str) -> None:
    """Segments never change, but the bucket overwrites other files in place."""
    if source.endswith(names.SEGMENT):
        os.link(source, target)
    else:
        shutil.copy(source, target)


def _run(bucket: Bucket, name: str, words: tuple[str, ...], root: Path) -> dict[str, float]:
    shutil.rmtree(root / "restored", ignore_errors=True)
    bucket.reset()
    started_s = time.perf_counter()
    command = [str(BIN / "neumann-admin"), *words, "--repo", LOCATION, "--quiet"]
    subprocess.run(command, env=os.environ | bucket.environ, stdout=subprocess.DEVNULL, check=True)
    return {f"{name}_s": time.perf_counter() - started_s, f"{name}_requests": bucket.requests}
