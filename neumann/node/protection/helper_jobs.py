"""The heavy steps of protection. They run in a worker process (env/helper_jobs.py), at the lowest priority.

A job is a small object with a method `run`. It and its result are pickled: both ends are this package, and
they share nothing but a pipe. After an upgrade in place the node is still the previous release, so the names
and fields of the pickled classes must stay (tests/procedures/test_replaced_files.py).
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import pickle
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from neumann.backends.base import Backend
from neumann.backup import expire, listing, take, verify
from neumann.backup.files.access import backends_of, open_repository
from neumann.backup.files.repository import BACKUP, CHECK, COPY, LOG, PIN, RECORDS, RepositoryFiles
from neumann.backup.restore.coverage import Archived, ClusterView
from neumann.backup.retention.policy import Keep
from neumann.backup.standing import standing_of
from neumann.config import BackupConfig, Config
from neumann.env.interfaces import Disk, Env, Openable, ReadableFile
from neumann.errors import NeumannError
from neumann.format import names
from neumann.format.ids import LogPoint, Timeline
from neumann.format.status import Problem
from neumann.node.protection import expiry_schedule
from neumann.node.protection.hedging import storage_error
from neumann.runtime import file_env

if TYPE_CHECKING:  # a worker does not load the node
    from neumann.node.node import Node

T_co = TypeVar("T_co", covariant=True)
_LISTING = "listing"
LARGE_FILES = 100
"""The listing of a repository with more log files is worth storing."""


class Job(Protocol[T_co]):
    """Work on a repository."""

    def run(self, repository: RepositoryFiles, env: Env) -> T_co:
        """Do it, in the worker."""
        ...


@dataclass(frozen=True)
class TakeBackup:
    """Copies a published snapshot from `directory`. The leader has already proved that the repository's log
    is a prefix of its own."""

    config: Config
    directory: str
    count: take.RowCount
    info: Mapping[str, object]

    def run(self, repository: RepositoryFiles, env: Env) -> take.BackupResult:
        return take.take_backup(repository, _LocalCluster(self, env.disk), env.clock, config=self.config)


@dataclass(frozen=True)
class Verify:
    """Reads every row of one backup, and records the result. Returns the problems in one line."""

    backup: str

    def run(self, repository: RepositoryFiles, env: Env) -> str:
        report = verify.verify(repository, verify.Scope(backup=self.backup, record=True), env=env)
        return "; ".join(problem.message for problem in report.problems)


@dataclass(frozen=True)
class Expire:
    """Applies the retention policy, unless an earlier timeline did so within `interval_ns`."""

    keep: Keep
    timeline: str
    interval_ns: int = 0

    def run(self, repository: RepositoryFiles, env: Env) -> expire.Expiry:
        now_ns = env.clock.wall_ns()
        if not expiry_schedule.is_due(repository, self.keep, self.timeline, now_ns, self.interval_ns):
            return expire.Expiry(confirmed=False, deleted=(), marked=(), waiting=(), held="", since_ns=0)
        expiry = expire.expire(
            repository, self.keep, env.clock.wall_ns, confirm=True, running=self.timeline, use_cache=True
        )
        expiry_schedule.note_done(repository, self.keep, self.timeline, now_ns)
        return expiry


@dataclass(frozen=True)
class FindConflict:
    """Decides whether `latest` means this timeline. Only a running node of release 0.4 or older asks."""

    timeline: Timeline

    def run(self, repository: RepositoryFiles, env: Env) -> Problem | None:
        return standing_of(repository, self.timeline).problem


@dataclass(frozen=True)
class ListBackups:
    """The JSON document of `backup-list`. With `is_stored`, that of a large repository is cached there."""

    keep: Keep
    cluster: ClusterView
    is_stored: bool

    @classmethod
    def of(cls, node: Node) -> ListBackups:
        """The job for this node's [backup] repo."""
        config, replica = node.config.backup, node.replica
        own = Archived(replica.identity.cluster_id, str(replica.identity.timeline), 0) if replica else None
        is_stored = own is not None and config.protect == config.repo
        return cls(Keep.of(config), ClusterView(own, is_running=own is not None), is_stored)

    def run(self, repository: RepositoryFiles, env: Env) -> dict[str, Any]:
        version, now_ns = self._version(repository), env.clock.wall_ns()
        report = verify.verify(repository, verify.QUICK, env=env, cluster=self.cluster)
        document = listing.listing_json(repository, self.keep, now_ns, report)
        if self.is_stored and sum(run["files"] for run in document["log"]) > LARGE_FILES:
            record = {"version": version, "listed_ns": now_ns, "listing": document}
            with contextlib.suppress(NeumannError, OSError):  # it is a cache, and the status reports writes
                repository.write_record(LOG, _LISTING, record)
        return document

    def stored(self, env: Env, config: BackupConfig) -> tuple[dict[str, Any], int] | None:
        """The cached document and its time, unless anything but the log has changed since. Blocks."""
        repository = open_repository(env, config.repo, config.encryption_key_file)
        record = repository.read_cache(LOG, _LISTING)
        is_valid = record and record["version"] == self._version(repository)
        return (record["listing"], record["listed_ns"]) if is_valid else None

    def _version(self, repository: RepositoryFiles) -> str:
        records = [repository.backend.list(f"{RECORDS}/{kind}") for kind in (BACKUP, CHECK, COPY, PIN)]
        state = self.keep, self.cluster.timeline, [*repository.backend.list(names.SNAPSHOTS)], records
        return hashlib.sha256(repr(state).encode()).hexdigest()


async def submit(env: Env, config: BackupConfig, location: str, job: Job[T_co], entry: str = "write") -> T_co:
    """Run a job on the repository at `location`. Cancelling this kills the worker. The `entry` "read" has a
    worker of its own, so that short jobs do not wait for a backup."""
    request = pickle.dumps((config, location, job))
    answer = await env.jobs.run(f"{__name__}:{entry}", {"request": request}, is_idle=True)
    result: T_co = pickle.loads(answer["result"])
    return result


def open_backend(env: Env, config: BackupConfig, location: str) -> Backend:
    """The backend at `location`, with the settings of [backup]. A directory need not exist."""
    return backends_of(env).repository(location, config.encryption_key_file)


def perform(env: Env, params: Mapping[str, Any]) -> dict[str, bytes]:
    """The worker's side of `submit`."""
    config, location, job = _RequestUnpickler(io.BytesIO(params["request"])).load()
    try:
        repository = open_repository(env, location, config.encryption_key_file)
        return {"result": pickle.dumps(job.run(repository, env))}
    except OSError as error:
        raise storage_error(error) from error
    finally:
        backends_of(env).close()


def write(disk: Disk, params: Mapping[str, Any]) -> dict[str, bytes]:
    """The entry point of a worker."""
    return perform(file_env(), params)


read = write


class _RequestUnpickler(pickle.Unpickler):
    """Also finds the classes that a running 0.3.0 sends under another name."""

    def find_class(self, module: str, name: str) -> Any:
        if module == "neumann.recovery.coverage":
            return {"Archived": Archived, "ClusterView": ClusterView}[name]
        return super().find_class(module, name)


class _LocalCluster:
    """See take.Cluster. The leader has taken and counted the snapshot, and it archives its log itself."""

    def __init__(self, job: TakeBackup, disk: Disk) -> None:
        self._job = job
        self._disk = disk

    def snapshot(self) -> str:
        return self._job.directory.rpartition("/")[2]

    def files(self, snapshot_id: str) -> Openable:
        return self

    def open(self, path: str) -> ReadableFile:
        return self._disk.open(f"{self._job.directory}/{path}")

    def count(self, snapshot_id: str) -> take.RowCount:
        return self._job.count

    def info(self) -> Mapping[str, object]:
        return self._job.info

    def has_log_point(self, point: LogPoint) -> bool | None:
        return None

    def flush_archive(self) -> bool:
        return False
