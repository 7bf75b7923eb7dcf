"""What backup-create costs writers, with 1,000,000 rows on three nodes, and what the next backup moves."""

from __future__ import annotations

import asyncio
import json
import os
import random
import shutil
import signal
import subprocess
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import neumann
from bench.harness import filled, load
from bench.harness.load import Load
from bench.harness.measured import Measured, Round, progress, tell
from bench.harness.stage import OURS, Stage
from tests.support import remotes
from tests.support.cluster import BIN, Cluster, Member

_ROWS, _ROWS_QUICK = 1_000_000, 100_000
_LOAD = Load("put", connections=4, outstanding=16)
_TURN_S = 1.0
_BATCH_ROWS = 100


def measure(stage: Stage) -> Measured:
    """First the rate of writes. The backup is stopped and continued every second, so that both rates meet the
    same machine. A refused write is an error. Then 1 % of the rows change, and the next backup goes to a
    directory and to an object store."""
    load.build()
    rows = _ROWS_QUICK if stage.quick else _ROWS
    progress(f"backup: filling {rows:,} rows")
    root = stage.root / "backup"
    cluster = Cluster(root)
    member = cluster["n1"]
    filled.fill_member(member.data, rows, member.id, member.address)
    rounds: list[Round] = []
    with cluster, remotes.store() as store:
        member.start()
        member.must_admin("cluster-status", "--wait", "60", "--for", "leader")
        cluster.start()
        cluster.wait_voters(3)
        for number in range(1, stage.rounds + 1):
            rounds.append({OURS: _rates(stage, cluster, root / "scratch", number)})
            tell("backup", number, stage.rounds, rounds[-1])
        (root / "repo").mkdir()
        places = {str(root / "repo"): {}, f"s3://{remotes.BUCKET}/bench": store.environ}
        first = {place: _backup(member, place, environ) for place, environ in places.items()}
        asyncio.run(_change(cluster.contact, rows, rows // 100))
        sizes: dict[str, float] = {}
        for place, environ in places.items():
            kind = "store" if environ else "directory"
            sizes[f"{kind}_first_bytes"] = first[place]["moved_bytes"]
            sizes[f"{kind}_next_bytes"] = _backup(member, place, environ)["moved_bytes"]
    rounds.append({OURS: sizes})
    tell("backup", 1, 1, rounds[-1])
    meaning = "rate of writes beside a backup over that without one"
    return Measured(
        "backup", meaning, tuple(rounds), lambda one: one[OURS]["beside_per_s"] / one[OURS]["alone_per_s"]
    )


def _rates(stage: Stage, cluster: Cluster, place: Path, seed: int) -> dict[str, float]:
    """Entries a second, alone and beside a backup."""
    leader, entries, seconds = cluster.leader(), {False: 0.0, True: 0.0}, {False: 0.0, True: 0.0}
    longer = replace(stage, seconds=4 * stage.seconds)
    thread = ThreadPoolExecutor(1)
    writing = thread.submit(load.drive, "neumann", leader.address, _LOAD, longer, seed)
    time.sleep(stage.warmup_s)
    backup: subprocess.Popen[bytes] | None = None
    for turn in range(int(longer.seconds / _TURN_S) - 1):
        is_beside = turn % 2 == 1
        if is_beside and (backup is None or backup.poll() is not None):
            shutil.rmtree(place, ignore_errors=True)
            place.mkdir()
            environ = {**os.environ, "NEUMANN_ADMIN": leader.admin_url}
            backup = subprocess.Popen(_command(str(place)), env=environ, stdout=subprocess.DEVNULL)
        elif backup is not None:
            backup.send_signal(signal.SIGCONT if is_beside else signal.SIGSTOP)
        before, begun_s = leader.status()["commit_index"], time.monotonic()
        time.sleep(_TURN_S)
        entries[is_beside] += leader.status()["commit_index"] - before
        seconds[is_beside] += time.monotonic() - begun_s
    assert backup is not None
    backup.send_signal(signal.SIGCONT)
    writing.result()
    thread.shutdown()
    if backup.wait():
        raise load.LoadFailed("a backup failed")
    return {"alone_per_s": entries[False] / seconds[False], "beside_per_s": entries[True] / seconds[True]}


async def _change(contact: str, rows: int, count: int) -> None:
    """Give `count` of the rows new values."""
    rng = random.Random(3)
    numbers = rng.sample(range(rows), count)
    async with neumann.connect(contact) as store:
        for start in range(0, count, _BATCH_ROWS):
            await store.batch(
                [
                    neumann.Put(filled.TABLE, filled.key(n), rng.randbytes(49).hex())
                    for n in numbers[start : start + _BATCH_ROWS]
                ]
            )


def _command(place: str) -> list[str]:
    return [str(BIN / "neumann-admin"), "backup-create", "--repo", place, "--format", "json"]


def _backup(member: Member, place: str, environ: Mapping[str, str]) -> dict[str, Any]:
    environ = {**os.environ, **environ, "NEUMANN_ADMIN": member.admin_url}
    done = subprocess.run(_command(place), env=environ, capture_output=True, text=True)
    if done.returncode:
        raise load.LoadFailed(done.stderr.strip())
    made: dict[str, Any] = json.loads(done.stdout)
    return made
