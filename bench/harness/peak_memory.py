"""The peak memory of a protected server with default settings and of all its helpers, phase by phase.

Only anonymous memory counts, because the kernel can reclaim the rest when a container reaches its limit.
"""

from __future__ import annotations

import os
import random
import shutil
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import neumann
import neumann.sync
from bench.harness.load import LoadFailed, Missing
from bench.harness.measured import progress
from bench.harness.s3_node import TIMEOUT_S, S3Node
from neumann.backends.keys import create_key_file
from tests.support import remotes
from tests.support.cluster import BIN, Cluster, must
from tests.support.process import own_children, process_tree

_TABLE = "rows"
_WRITERS = 4
_READ_AGES_MB = (20, 40)
"""Rows are read after so many more megabytes were written. The block cache takes them at the second read."""
_READ_ROWS = 200
_OUTAGE_MB_MAX, _OUTAGE_S = 200, 40.0
_SAMPLE_S = 0.02
_PF_FORKNOEXEC = 0x40


class Repository(NamedTuple):
    """`settings` are those of [backup], and `environ` lets a program reach the repository."""

    settings: Mapping[str, str]
    environ: Mapping[str, str]
    outage: Callable[[], AbstractContextManager[None]]


@contextmanager
def _directory(root: Path) -> Iterator[Repository]:
    (path := root / "repository").mkdir()

    @contextmanager
    def unmounted() -> Iterator[None]:
        moved = path.rename(root / "unmounted")
        yield
        moved.rename(path)

    yield Repository({"protect": str(path)}, {}, unmounted)


@contextmanager
def _encrypted_s3(root: Path) -> Iterator[Repository]:
    if shutil.which(remotes.minio_program()) is None:
        raise Missing(
            "minio is not installed; install it with: micromamba install -c conda-forge minio-server"
        )
    create_key_file(key_file := str(root / "key"))
    others = own_children()
    with remotes.minio(root) as minio:
        [pid] = own_children() - others

        @contextmanager
        def hung() -> Iterator[None]:
            """Requests that hang keep their buffers, unlike refused ones."""
            os.kill(pid, signal.SIGSTOP)
            yield
            os.kill(pid, signal.SIGCONT)

        settings = {"protect": f"s3://{remotes.BUCKET}/repository", "encryption_key_file": key_file}
        yield Repository(settings, minio.environ, hung)


COMBINATIONS = {
    "small-directory": (300, _directory),
    "small-s3": (300, _encrypted_s3),
    "large-directory": (100_000, _directory),
    "large-s3": (100_000, _encrypted_s3),
}
"""The size of a value in bytes, and the repository."""


def peaks_mib(root: Path, combination: str, megabytes: int) -> dict[str, float]:
    """The peak of each phase. `root` is created, and removed afterwards."""
    value_bytes, open_repository = COMBINATIONS[combination]
    root.mkdir()
    with open_repository(root) as repository:
        peaks = _Peaks(f"{combination}, {megabytes} MB")
        settings = {"backup": {**repository.settings, "restore_if_missing": True}}
        with Cluster(root, ["n1"], settings) as cluster:
            node = S3Node(cluster, repository.environ)
            node.start("--bootstrap")
            _serve(node, repository, peaks, value_bytes, megabytes)
            _restore(node, peaks, _keys(megabytes - 1, value_bytes)[-1])
    shutil.rmtree(root)
    return peaks.by_phase


def _serve(node: S3Node, repository: Repository, peaks: _Peaks, value_bytes: int, megabytes: int) -> None:
    """A large load also overlaps with automatic backups, checks and merges."""
    with neumann.sync.connect(node.cluster.contact, timeout_s=TIMEOUT_S) as db:
        with peaks.phase("load"):
            _load(db, value_bytes, megabytes)
            db.wait_protected(TIMEOUT_S)
        with peaks.phase("backup"):
            node.back_up()
        with peaks.phase("merge"):
            db.compact()
        with peaks.phase("expire"):
            environ = {**node.environ, **node.cluster["n1"].environ}
            must([BIN / "neumann-admin", "expire", "--confirm"], environ, TIMEOUT_S)
        with peaks.phase("outage"):
            with repository.outage():
                _load(db, value_bytes, min(megabytes, _OUTAGE_MB_MAX))
                time.sleep(_OUTAGE_S)
            db.wait_protected(TIMEOUT_S)


def _restore(node: S3Node, peaks: _Peaks, last_key: str) -> None:
    """A server that restores at its start has one process more than the command `restore`. The kill follows
    the outage directly, so that much of the log is still in parts."""
    member = node.cluster["n1"]
    member.kill()
    member.data.rename(member.data.with_name("lost"))
    member.data.mkdir()
    with peaks.phase("restore"):
        variables = (f"{name}={value}" for name, value in node.environ.items())
        member.start(launcher=["env", *variables, BIN / "neumann"])
        node.cluster.wait_serving(TIMEOUT_S)
        with neumann.sync.connect(node.cluster.contact, timeout_s=TIMEOUT_S) as db:
            if db.get(_TABLE, last_key) is None:
                raise LoadFailed(f"the restored store lacks the row {last_key}")
            db.wait_protected(TIMEOUT_S)
    member.kill()  # A clean stop could wait for a backup.


def _load(db: neumann.sync.Store, value_bytes: int, megabytes: int) -> None:
    """Write incompressible batches of one megabyte, and read enough to keep the caches full."""

    def write_and_read(batch: int) -> None:
        values = random.Random(batch)
        db.batch(
            [neumann.Put(_TABLE, key, values.randbytes(value_bytes)) for key in _keys(batch, value_bytes)]
        )
        for age in _READ_AGES_MB:
            keys = _keys(batch - age, value_bytes)
            db.get_many(_TABLE, keys[:: len(keys) // _READ_ROWS + 1])

    with ThreadPoolExecutor(_WRITERS) as writers:
        list(writers.map(write_and_read, range(megabytes)))


def _keys(batch: int, value_bytes: int) -> list[str]:
    """The first digit makes the ranges of all table files overlap."""
    return [f"{batch % 10}-{batch:06}-{row:04}" for row in range(10**6 // value_bytes)]


class _Peaks:
    """Measures the processes that this one starts from now on, with their descendants."""

    def __init__(self, label: str) -> None:
        self.by_phase: dict[str, float] = {}
        self._label = label
        self._others = set(process_tree(os.getpid()))

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        ended = threading.Event()

        def highest_sample() -> list[float]:
            highest = self._sample()
            while not ended.wait(_SAMPLE_S):
                highest = max(highest, self._sample(), key=sum)
            return highest

        with ThreadPoolExecutor(1) as sampler:
            peak = sampler.submit(highest_sample)
            try:
                yield
            finally:
                ended.set()
        self.by_phase[name] = sum(peak.result())
        parts = " + ".join(f"{mib:.0f}" for mib in peak.result())
        progress(f"memory: {self._label}, {name}: {self.by_phase[name]:.0f} MiB ({parts}, the node first)")

    def _sample(self) -> list[float]:
        return [anonymous_mib(pid) for pid in process_tree(os.getpid()) if pid not in self._others]


def anonymous_mib(pid: int) -> float:
    """0 for a process that has ended, and for one before its `exec`, which shows its parent's memory."""
    with suppress(FileNotFoundError, ProcessLookupError):
        flags = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[6])
        if not flags & _PF_FORKNOEXEC:
            _, resident, file_backed, *_ = map(int, Path(f"/proc/{pid}/statm").read_text().split())
            return (resident - file_backed) * os.sysconf("SC_PAGE_SIZE") / 2**20
    return 0.0
