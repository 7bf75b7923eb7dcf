"""Continuous backup to a directory: lag, repository size and restore time, beside SQLite with Litestream.

Each side loads 200,000 orders and updates a tenth of them, while it is backed up continuously. It is then
restored twice, and every restored row is compared. Both sides run with their default settings for backups.

Both sides sync every transaction, and run one after the other in each round. Each loads the shop's orders in
transactions of 1,000 (10,000 orders with --quick), and updates a random tenth in transactions of 100. SQLite
is set up as in `shared`, but with a rowid table, which changes fewer pages. `litestream` comes from
conda-forge. A restore's time is that of the whole command.

Figures:
    lag_s, lag_max_s  the median and the longest time from a commit until the repository has it
    repository_mb     the size of the repository after the updates
    updates_mb        how much the updates have added to it; for Litestream, without its compacted copies
    restore_latest_s  the time to restore the latest state
    restore_time_s    the time to restore to a point in the middle of the updates

FIGURE_ratio is Litestream's value over neumann's, so above 1 neumann is better.

To measure the lag, a *probe* commits a random token, and searches the repository's files until it appears.
Meanwhile *ticks*, which are small writes to another row, keep the store busy every 20 ms. The lag is the
median of seven probes, spread evenly over Litestream's sync interval of one second.

Litestream copies whole pages, so random keys cost it more than ascending ones would, and a slower load costs
it more than a fast one. Its `updates_mb` counts only level 0. Its repository also grows with its first
compaction, within 30 s, and shrinks when level 0 is removed five minutes later. So the ratio of sizes depends
on the moment. A round ends before retention removes anything on either side. neumann replays nearly the whole
log, because no second backup is due yet.
"""

import itertools
import json
import random
import secrets
import shutil
import sqlite3
import statistics
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import neumann.sync
from bench.harness import shared_stores
from bench.harness.load import LoadFailed, Missing, require_conda
from bench.harness.measured import Measured, Round, print_round, progress
from bench.harness.shared_stores import TABLE, TIMEOUT_S, Sqlite, Store
from bench.harness.stage import OURS, THEIRS, Stage
from tests.support import shop
from tests.support.cluster import BIN, must
from tests.support.process import Process
from tests.support.repositories import created
from tests.support.shop import Order

_ROWS = 200_000
_ROWS_QUICK = 10_000
_PROBES = 7
_PROBES_QUICK = 3
_LOAD_BATCH_ROWS = 1000
_UPDATE_BATCH_ROWS = 100
_SYNC_INTERVAL_S = 1.0
"""Litestream's default."""
_POLL_S = 0.02
_PROBE_KEY, _TICK_KEY = "probe", "tick"
_RATIOS = {
    "lag_s": "less lag than Litestream",
    "repository_mb": "smaller repository than Litestream",
    "updates_mb": "fewer bytes for the updates than Litestream",
    "restore_latest_s": "as fast as Litestream, restore to the latest state",
    "restore_time_s": "as fast as Litestream, restore to a point in time",
}

Rows = Mapping[str, Order]


class _Side(NamedTuple):
    """How to run one of the two products.

    Attributes:
        protected: Takes a data directory and a repository, and opens a store that is backed up continuously.
        changes: The subdirectory of the repository that receives each change first.
        restore: Takes a repository, a new directory, and a time, or None for the latest state.
        read: Returns all rows of a restored directory.
    """

    protected: Callable[[Path, Path], AbstractContextManager[Store]]
    changes: str
    restore: Callable[[Path, Path, str | None], object]
    read: Callable[[Path], Rows]


class _History(NamedTuple):
    """The rows to write: the load, and the updates before and after the point in time that is restored."""

    load: Rows
    before: Rows
    after: Rows


def measure(stage: Stage) -> Measured:
    """In each round, run one side alone from an empty directory to its restores, and then the other.

    `stage` has the options of the run. Figures are grouped by side: OURS is neumann, THEIRS the peer.
    """
    sides = {side: _SIDES[side] for side in stage.sides}
    if THEIRS in sides:
        try:
            require_conda("litestream")
        except Missing as error:
            if OURS not in sides:
                raise
            progress(f"litestream: ours alone: {error}")
            del sides[THEIRS]

    history = _history(_ROWS_QUICK if stage.quick else _ROWS)
    rounds: list[Round] = []
    for number in range(1, stage.rounds + 1):
        figures = {side_name: _measure_side(stage, side, history) for side_name, side in sides.items()}
        print_round("litestream", number, stage.rounds, figures)
        if len(figures) == 2:
            figures[OURS] |= {
                f"{name}_ratio": figures[THEIRS][name] / figures[OURS][name] for name in _RATIOS
            }
        rounds.append(figures)

    meanings = {f"{name}_ratio": meaning for name, meaning in _RATIOS.items()}
    return Measured.of_ratios("litestream", meanings, rounds, "litestream")


def _history(rows: int) -> _History:
    """Return that many orders, and updates of a random tenth of them."""

    def updates(numbers: list[int]) -> Rows:
        return {shop.key(n): shop.advanced(shop.order(n)) for n in numbers}

    updated = random.Random(1).sample(range(rows), rows // 10)
    return _History(
        load={shop.key(n): shop.order(n) for n in range(rows)},
        before=updates(updated[::2]),
        after=updates(updated[1::2]),
    )


def _measure_side(stage: Stage, side: _Side, history: _History) -> dict[str, float]:
    """Write the history on one side, probe its lag, and time both restores."""
    root = stage.root / "litestream"
    data, repo = root / "data", root / "repo"
    shutil.rmtree(root, ignore_errors=True)  # of the previous run
    data.mkdir(parents=True)
    repo.mkdir()

    with side.protected(data, repo) as store:

        def write(rows: Rows, batch_rows: int) -> None:
            items = iter(rows.items())
            while batch := dict(itertools.islice(items, batch_rows)):
                store.put_all(batch)
            wait_for_upload(store, repo / side.changes)

        write(history.load, _LOAD_BATCH_ROWS)
        loaded_mb = _megabytes(repo / side.changes)
        write(history.before, _UPDATE_BATCH_ROWS)
        point_in_time = datetime.now(UTC).isoformat()
        write(history.after, _UPDATE_BATCH_ROWS)
        figures = {
            "repository_mb": _megabytes(repo),
            "updates_mb": _megabytes(repo / side.changes) - loaded_mb,
        }
        lags = list(_lags_s(store, repo / side.changes, _PROBES_QUICK if stage.quick else _PROBES))
    figures |= {"lag_s": statistics.median(lags), "lag_max_s": max(lags)}

    # Each restore must give exactly the rows that were written until its target.
    for name, until, expected in (
        ("restore_latest_s", None, {**history.load, **history.before, **history.after}),
        ("restore_time_s", point_in_time, {**history.load, **history.before}),
    ):
        begin = time.perf_counter()
        side.restore(repo, root / name, until)
        figures[name] = time.perf_counter() - begin
        restored = {
            key: row for key, row in side.read(root / name).items() if key not in (_PROBE_KEY, _TICK_KEY)
        }
        if restored != expected:
            raise LoadFailed(f"{name}: the restored rows differ from the written ones")
    return figures


def _lags_s(store: Store, changes: Path, probes: int) -> Iterator[float]:
    """Yield the lag of each probe.

    A probe ends just after an upload. If the next began immediately, it would always wait a whole interval.
    So the pauses between the probes are spread evenly over that interval.
    """
    for number in range(probes):
        resume = time.monotonic() + (number + 0.5) / probes * _SYNC_INTERVAL_S
        while time.monotonic() < resume:
            _tick(store)
        yield wait_for_upload(store, changes)


def wait_for_upload(store: Store, changes: Path) -> float:
    """Commit a new value, and return the seconds until the repository has it, while small writes continue."""
    token = secrets.token_urlsafe(24)
    # Both sides compress with LZ4, which leaves random text as it is, except perhaps at its ends.
    token_middle = token[6:-6].encode()
    searched = _sizes(changes)  # how many bytes of each file need no further search
    store.put(_PROBE_KEY, {"token": token})

    begin = time.perf_counter()
    while (lag_s := time.perf_counter() - begin) < TIMEOUT_S:
        for path, size in _sizes(changes).items():
            if searched.get(path) != size:
                with suppress(FileNotFoundError), path.open("rb") as file:  # It may just have been renamed.
                    file.seek(max(0, searched.get(path, 0) - len(token)))
                    if token_middle in file.read():
                        return lag_s
                searched[path] = size
        _tick(store)
    raise LoadFailed(f"a write did not reach {changes} within {TIMEOUT_S} s")


def _tick(store: Store) -> None:
    store.put(_TICK_KEY, {"time": time.time()})
    time.sleep(_POLL_S)


def _sizes(directory: Path) -> dict[Path, int]:
    """Return the size of each file that a restore would use. Temporary files are left out."""
    sizes = {}
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):  # It may just have been renamed.
            if path.is_file() and path.suffix != ".tmp":
                sizes[path] = path.stat().st_size
    return sizes


def _megabytes(directory: Path) -> float:
    sizes = _sizes(directory)
    # For a moment, a sealed segment lies beside the part that it replaces.
    replaced = {path.with_name(f"{path.name}.part") for path in sizes}
    return sum(size for path, size in sizes.items() if path not in replaced) / 1e6


def _restore_ours(repo: Path, target: Path, until: str | None) -> None:
    options = ["--until", until or "latest", "--node-id", "embedded"]
    must([BIN / "neumann-admin", "restore", "--repo", repo, "--to", target, *options])


def _read_ours(directory: Path) -> Rows:
    with neumann.sync.open(directory, timeout_s=TIMEOUT_S) as db:
        return {row.key: row.value for row in db.scan(TABLE)}


@contextmanager
def with_litestream(data: Path, repo: Path) -> Iterator[Store]:
    """Open a SQLite database in `data`, which Litestream replicates to `repo` until the block ends."""
    # A table with rowids appends new rows, so the load changes fewer pages.
    with closing(Sqlite(data, layout="")) as store:
        command: Sequence[str | Path] = [require_conda("litestream"), "replicate", data / Sqlite.FILE]
        process = Process("litestream", [*command, repo.as_uri()], data / "log")
        try:
            process.wait_until(lambda: bool(_sizes(repo)), TIMEOUT_S, "replicating")
            yield store
        finally:
            process.stop()


def _restore_theirs(repo: Path, target: Path, until: str | None) -> None:
    target.mkdir()
    point = ["-timestamp", until] if until else []
    must([require_conda("litestream"), "restore", "-o", target / Sqlite.FILE, *point, repo.as_uri()])


def _read_theirs(directory: Path) -> Rows:
    with closing(sqlite3.connect(directory / Sqlite.FILE)) as db:
        return {key: json.loads(value) for key, value in db.execute("SELECT key, value FROM orders")}


_SIDES = {
    OURS: _Side(
        protected=lambda data, repo: closing(shared_stores.Neumann(data, protect=created(repo))),
        changes=".",
        restore=_restore_ours,
        read=_read_ours,
    ),
    THEIRS: _Side(
        protected=with_litestream,
        # Litestream's higher levels hold compacted copies, which it makes on a timer. Counting those could
        # charge the load to the updates.
        changes="ltx/0",
        restore=_restore_theirs,
        read=_read_theirs,
    ),
}
