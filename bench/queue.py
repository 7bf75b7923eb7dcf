"""Jobs a second that one worker takes from a queue over HTTP, when it is new and after 300,000 jobs."""

from __future__ import annotations

import base64
import http.client
import json
import statistics
import time
from contextlib import closing
from typing import Any

from bench.harness.compare import both_sides
from bench.harness.etcd import Etcd
from bench.harness.filled import key
from bench.harness.load import LoadFailed
from bench.harness.measured import Measured, Numbers, progress, rate_ratio, tell
from bench.harness.neumann import Neumann
from bench.harness.stage import Stage

_JOBS, _JOBS_QUICK = 300_000, 30_000
_TAKEN = 200
"""Jobs that the worker takes in a round."""
_BATCH = 50
"""Each job is two puts, and etcd accepts 128 in a transaction."""
_VALUE = "v" * 100


def measure(stage: Stage) -> Measured:
    """The queue of the HTTP guide on both sides. The worker reads the first waiting job, and moves it to
    `taken` on the condition that it is unchanged. One Python client talks JSON to the leader."""
    rounds: list[dict[str, dict[str, float]]] = [{} for _ in range(stage.rounds)]
    with both_sides(stage, "queue") as sides:
        queues: dict[str, Queue] = {}
        for which, side in sides.items():
            assert isinstance(side, Neumann | Etcd)
            queues[which] = OurQueue(side) if isinstance(side, Neumann) else EtcdQueue(side)
        for age, jobs in (("new", 0), ("old", _JOBS_QUICK if stage.quick else _JOBS)):
            for which, queue in queues.items():
                progress(f"queue: {sides[which].name} finishes {jobs:,} jobs")
                queue.age(jobs)
            for one in rounds:
                for which, queue in queues.items():
                    before_s = sides[which].cpu_seconds()
                    figures = dict(queue.work())
                    figures["cpu_ms_per_job"] = (sides[which].cpu_seconds() - before_s) * 1000 / _TAKEN
                    one.setdefault(which, {}).update({f"{age}_{name}": n for name, n in figures.items()})
    for number, one in enumerate(rounds, 1):
        tell("queue", number, stage.rounds, one)
    meaning = "against etcd, jobs a second in the old queue"
    return Measured("queue", meaning, tuple(rounds), rate_ratio("old_jobs_per_s"), Etcd.name)


class Queue:
    """The workload. Subclasses speak the two APIs."""

    def __init__(self, address: str) -> None:
        self._connection = http.client.HTTPConnection(address, timeout=60)
        self._added = 0

    def age(self, jobs: int) -> None:
        """Add and finish that many jobs, in batches."""
        with closing(self._connection):
            for _ in range(jobs // _BATCH):
                self.delete(self._add_batch())
            self.compact()

    def work(self) -> Numbers:
        """Add _TAKEN jobs, and take them one by one."""
        with closing(self._connection):  # a server may close a connection that is idle between rounds
            waiting = [job for _ in range(_TAKEN // _BATCH) for job in self._add_batch()]
            polls_ms, start_s = [], time.perf_counter()
            for expected in waiting:
                poll_s = time.perf_counter()
                job, revision = self.first()
                polls_ms.append((time.perf_counter() - poll_s) * 1000)
                if job != expected:
                    raise LoadFailed(f"the head of the queue is {job}, not {expected}")
                self.take(job, revision)
            rate = _TAKEN / (time.perf_counter() - start_s)
        return {"jobs_per_s": rate, "poll_p50_ms": statistics.median(polls_ms), "poll_max_ms": max(polls_ms)}

    def _add_batch(self) -> list[str]:
        jobs = [key(self._added + number) for number in range(_BATCH)]
        self._added += _BATCH
        self.add(jobs)
        return jobs

    def _request(self, method: str, path: str, body: object = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        self._connection.request(method, path, data, {"Content-Type": "application/json"})
        response = self._connection.getresponse()
        text = response.read()
        if response.status != 200:
            raise LoadFailed(f"{method} {path}: {response.status} {text[:200]!r}")
        return json.loads(text)

    def add(self, jobs: list[str]) -> None:
        """Put the jobs into `jobs` and `waiting`."""
        raise NotImplementedError

    def delete(self, jobs: list[str]) -> None:
        """Delete them from `waiting`."""
        raise NotImplementedError

    def first(self) -> tuple[str, int]:
        """(key, revision) of the first waiting job, by a linearizable read."""
        raise NotImplementedError

    def take(self, job: str, revision: int) -> None:
        """Move it to `taken` if it still has that revision."""
        raise NotImplementedError

    def compact(self) -> None:
        """Do the maintenance that an operator would."""


class OurQueue(Queue):
    """Needs no maintenance."""

    def __init__(self, side: Neumann) -> None:
        super().__init__(side.http_address(side.leader()))

    def add(self, jobs: list[str]) -> None:
        rows = [
            {"table": table, "key": job, "value": _VALUE} for job in jobs for table in ("jobs", "waiting")
        ]
        self._request("POST", "/kv", {"ops": [{"put": row} for row in rows]})

    def delete(self, jobs: list[str]) -> None:
        self._request("POST", "/kv", {"ops": [{"delete": {"table": "waiting", "key": job}} for job in jobs]})

    def first(self) -> tuple[str, int]:
        (row,) = self._request("GET", "/kv/waiting?limit=1")["rows"]
        return row["key"], row["revision"]

    def take(self, job: str, revision: int) -> None:
        delete = {"table": "waiting", "key": job, "if_revision": revision}
        put = {"table": "taken", "key": job, "value": "worker"}
        self._request("POST", "/kv", {"ops": [{"delete": delete}, {"put": put}]})


class EtcdQueue(Queue):
    """Its history is compacted before the worker starts. By default etcd would keep every tombstone."""

    def __init__(self, side: Etcd) -> None:
        super().__init__(f"127.0.0.1:{side.client_ports[side.leader_number()]}")

    def add(self, jobs: list[str]) -> None:
        puts = [_put(f"{table}/{job}", _VALUE) for job in jobs for table in ("jobs", "waiting")]
        self._request("POST", "/v3/kv/txn", {"success": puts})

    def delete(self, jobs: list[str]) -> None:
        self._request("POST", "/v3/kv/txn", {"success": [_delete(f"waiting/{job}") for job in jobs]})

    def first(self) -> tuple[str, int]:
        (row,) = self._head()["kvs"]
        return base64.b64decode(row["key"]).decode().removeprefix("waiting/"), int(row["mod_revision"])

    def take(self, job: str, revision: int) -> None:
        unchanged = {"key": _base64(f"waiting/{job}"), "target": "MOD", "mod_revision": revision}
        move = [_delete(f"waiting/{job}"), _put(f"taken/{job}", "worker")]
        self._request("POST", "/v3/kv/txn", {"compare": [unchanged], "success": move})

    def compact(self) -> None:
        revision = self._head()["header"]["revision"]
        self._request("POST", "/v3/kv/compaction", {"revision": revision, "physical": True})

    def _head(self) -> Any:
        waiting = {"key": _base64("waiting/"), "range_end": _base64("waiting0"), "limit": 1}
        return self._request("POST", "/v3/kv/range", waiting)


def _put(name: str, value: str) -> dict[str, object]:
    return {"request_put": {"key": _base64(name), "value": _base64(value)}}


def _delete(name: str) -> dict[str, object]:
    return {"request_delete_range": {"key": _base64(name)}}


def _base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()
