"""One run: start a cluster, cause faults under load, repair them, read every key, and judge the history.

A run fails if an acknowledged write is lost, a key's history is not linearizable, replicas differ at the end,
the cluster does not serve again once everything is repaired, a server ended by itself, a client got an
answer that no client may get, or a quiet server keeps a deleted table file open.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import asdict, dataclass, field
from pathlib import Path
from random import Random
from typing import Any

from neumann.env.net import RealNet
from neumann.errors import NeumannError, OutcomeUnknown
from neumann.format import command
from tests.campaigns.history.judge import judge
from tests.campaigns.history.record import GET, Recorder, read
from tests.campaigns.soak.clients import TABLES, Tally, make_clients
from tests.campaigns.soak.hosts import NODES, Hosts
from tests.campaigns.soak.nemesis import (
    FROZEN_DISK,
    FULL_DISK,
    KILL,
    KINDS,
    PARTITION,
    PAUSE,
    WIPE,
    Nemesis,
)
from tests.campaigns.soak.world import Network
from tests.support.cluster import Cluster
from tests.support.open_files import deleted_table_files

CALM_S = 1.0
RECOVERY_LIMIT_S = 60.0
_CLOSE_LIMIT_S = 15.0
_PAGE_ROWS = 1000

_Rows = dict[str, tuple[Any, int]]
"""table/key -> (value, revision)."""


@dataclass(slots=True)
class Goal:
    """When a run ends: after that many seconds, or earlier once the requested number of faults has happened;
    and the kinds of faults."""

    seconds: float
    kills: int = 0
    partitions: int = 0
    kinds: Collection[str] = KINDS

    def until(self, began_s: float) -> Callable[[Counter[str]], bool]:
        """Whether these counts are enough, or the time is over."""
        asked = bool(self.kills or self.partitions)

        def is_over(counts: Counter[str]) -> bool:
            done = counts[KILL] >= self.kills and counts[PARTITION] >= self.partitions
            return (asked and done) or time.monotonic() - began_s >= self.seconds

        return is_over


@dataclass(slots=True)
class Report:
    """What happened in a run, and what was found. `failures` is empty if the run passed."""

    seed: int
    seconds: float = 0.0
    kills: int = 0
    partitions: int = 0
    pauses: int = 0
    full_disks: int = 0
    frozen_disks: int = 0
    wipes: int = 0
    operations: int = 0
    acknowledged: int = 0
    condition_failed: int = 0
    refused: int = 0
    unknown: int = 0
    gets: int = 0
    keys: int = 0
    leader_terms: int = 0
    lost_writes: int = 0
    non_linearizable_keys: int = 0
    longest_unavailability_s: float = 0.0
    recovery_s: float = 0.0
    failures: list[str] = field(default_factory=list)

    def to_json(self) -> dict[str, Any]:
        """The object of `--json`."""
        return asdict(self)

    def __str__(self) -> str:
        numbers = {name: value for name, value in asdict(self).items() if name != "failures"}
        return ", ".join(f"{name} {value}" for name, value in numbers.items())


class ConvergeFailed(Exception):
    """Everything is repaired, but the cluster did not serve, or replicas stayed different."""


async def soak(root: Path, history: Path, seed: int, goal: Goal) -> Report:
    """Do one run with its servers below `root`. The history is written to that file during the run."""
    random = Random(seed)
    report = Report(seed)
    hosts = Hosts(Network(NODES), root)
    tally = Tally()
    try:
        with history.open("w") as file:
            recorder = Recorder(file, seed)
            for node in NODES:
                hosts.start(node)
            await asyncio.to_thread(hosts.cluster.wait_serving)
            await asyncio.to_thread(hosts.cluster.wait_voters, len(NODES))
            tally = Tally()
            await _break(hosts, random, recorder, tally, goal, report)
            try:
                await _look(hosts, recorder, report)
                await _check_deleted_files(hosts, report)
            except (ConvergeFailed, NeumannError) as error:
                report.failures.append(f"after all was mended: {error}")
    finally:
        hosts.close()
    report.failures += hosts.ended
    report.failures += [f"a client was told: {text}" for text in tally.surprises]
    report.longest_unavailability_s = round(tally.longest_gap_ns / 1e9, 3)
    _judge(history, report)
    return report


async def _break(
    hosts: Hosts, random: Random, recorder: Recorder, tally: Tally, goal: Goal, report: Report
) -> None:
    """Run clients and faults. At the end everything is repaired, and writes are accepted again."""
    began_s = time.monotonic()
    addresses = {member.id: member.address for member in hosts.cluster.members}
    clients = make_clients(addresses, Random(random.getrandbits(64)), recorder, tally)
    over = asyncio.Event()
    nemesis = Nemesis(hosts, random, recorder, goal.until(began_s), lambda: tally.acknowledged, goal.kinds)
    async with asyncio.TaskGroup() as group:
        for client in clients:
            group.create_task(client.run(over.is_set))
        await asyncio.sleep(CALM_S)
        await nemesis.run()
        hosts.mend_all()
        mended_ns, before = time.monotonic_ns(), tally.acknowledged
        recorder.fault(mended_ns, "all mended")
        while tally.acknowledged < before + 100:
            if time.monotonic_ns() - mended_ns > RECOVERY_LIMIT_S * 1e9:
                report.failures.append(f"no writes within {RECOVERY_LIMIT_S:g} s after all was mended")
                break
            await asyncio.sleep(0.05)
        report.recovery_s = round((time.monotonic_ns() - mended_ns) / 1e9, 3)
        over.set()
    report.seconds = round(time.monotonic() - began_s, 1)
    counts = nemesis.counts
    report.kills, report.partitions = counts[KILL], counts[PARTITION]
    report.pauses, report.full_disks = counts[PAUSE], counts[FULL_DISK]
    report.frozen_disks, report.wipes = counts[FROZEN_DISK], counts[WIPE]


async def _look(hosts: Hosts, recorder: Recorder, report: Report) -> None:
    """Read every row linearizably into the history, and read all replicas' rows, which must be the same."""
    net = RealNet()
    deadline_s = time.monotonic() + RECOVERY_LIMIT_S
    try:
        while not await asyncio.to_thread(hosts.all_vote):
            if time.monotonic() > deadline_s:
                raise ConvergeFailed("not every machine is a voter with the disk that it has")
            await asyncio.sleep(0.2)
        began_ns = time.monotonic_ns()
        rows = await _rows(net, hosts.member(NODES[0]).address, stale=False)
        _record(recorder, began_ns, rows)
        for member in hosts.cluster.members:
            while (theirs := await _rows(net, member.address, stale=True)) != rows:
                if time.monotonic() > deadline_s:
                    differ = sorted(
                        key for key in rows.keys() | theirs.keys() if rows.get(key) != theirs.get(key)
                    )
                    raise ConvergeFailed(f"{member.id} differs in {len(differ)} rows: {differ[:5]}")
                await asyncio.sleep(0.5)
        status = hosts.member(NODES[0]).status()
        report.leader_terms = int(status.get("term", 0))
    finally:
        await net.close()


async def _check_deleted_files(hosts: Hosts, report: Report) -> None:
    """Replace every table file that the run has read. No server may keep one of them open."""
    await asyncio.to_thread(_compact, hosts.cluster)
    deadline_s = time.monotonic() + _CLOSE_LIMIT_S
    for member in hosts.cluster.running():
        assert member.process is not None
        while paths := deleted_table_files(member.process.pid, member.data):
            if time.monotonic() > deadline_s:
                report.failures.append(f"{member.id} is quiet, but keeps deleted table files open: {paths}")
                break
            await asyncio.sleep(0.2)


def _compact(cluster: Cluster) -> None:
    """A request ends with its leader's term, so ask the next leader after an election."""
    deadline_s = time.monotonic() + RECOVERY_LIMIT_S
    while (ended := cluster.leader().admin("compact", "--upgrade")).code:
        was_deposed = ended.code == OutcomeUnknown.exit_code and "stopped leading" in ended.err
        if not was_deposed or time.monotonic() > deadline_s:
            raise ConvergeFailed(f"compact ended with {ended.code}: {ended.err}")


async def _rows(net: RealNet, address: str, *, stale: bool) -> _Rows:
    """All rows that clients wrote. Nobody writes meanwhile."""
    rows: _Rows = {}
    for table in TABLES:
        start = ""
        while True:
            page, cursor = await net.call(
                address, "scan", [table, start, "", "", _PAGE_ROWS, False, stale], 10.0
            )
            for key, packed, revision, _ in page:
                rows[f"{table}/{key}"] = (command.unpack_value(packed)[0], revision)
            if not cursor:
                break
            start = cursor
    return rows


def _record(recorder: Recorder, began_ns: int, rows: _Rows) -> None:
    """The final reads: a get of every key that was used, or that exists anyway."""
    ended_ns = time.monotonic_ns()
    for key in [*recorder.keys, *sorted(rows.keys() - recorder.keys.keys())]:
        number = recorder.invoke(began_ns, "last", NODES[0], GET, key)
        value, revision = rows.get(key, ("", 0))
        recorder.ok(number, ended_ns, revision, value)


def _judge(history: Path, report: Report) -> None:
    with history.open() as file:
        operations = read(file)
    verdict = judge(operations)
    report.operations = len(operations)
    report.keys = len({one.key for one in operations})
    report.acknowledged, report.gets = verdict.acknowledged, verdict.gets
    report.condition_failed, report.refused = verdict.condition_failed, verdict.refused
    report.unknown = verdict.unknown
    report.lost_writes = len(verdict.lost)
    report.non_linearizable_keys = len(verdict.non_linearizable)
    report.failures += [f"lost: {text}" for text in verdict.lost]
    report.failures += [f"not linearizable: {key}: {text}" for key, text in verdict.non_linearizable.items()]
    report.failures += [f"not one log: {text}" for text in verdict.disorder]
