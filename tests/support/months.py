"""Builds a repository with months of backups and log, for backup tests.

The days pass on a simulated clock. `Months.cluster` writes the files, and knows the rows that a restore
should give (see histories.py).
"""

import asyncio
import random
from pathlib import Path

from neumann.backends.router import Backends
from neumann.backup import upload
from neumann.backup.archive.targets import parse_target
from neumann.backup.copy import copy
from neumann.backup.files.check_records import READ, Check, write_check
from neumann.backup.files.repository import RepositoryFiles
from neumann.backup.retention import inventory
from neumann.env.disk import RealDisk
from neumann.env.files import read_file
from neumann.env.interfaces import ReadableFile
from neumann.format import manifest as manifest_format
from neumann.format.ids import LogPoint
from tests.support.histories import SECOND, SEGMENT_BYTES, T0, Cluster, copy_tree, make_env
from tests.support.memory_backend import OBJECT_STORE, MemoryBackend, Storage
from tests.support.restores import RestoreOptions, plan_restore, restore

DAY = 86_400 * SECOND


class Months:
    """A cluster whose log and backups go to `<root>/repo`. Each backup is verified."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.path = root / "repo"
        (self.path / "snapshots").mkdir(parents=True)
        self.cluster = Cluster.fresh(RealDisk(), str(root), seed=7, archive=f"{self.path}/wal")
        self.day = 0
        self._backends = Backends(RealDisk())  # a client of an object store takes long to make

    def pass_days(self, days: int, every: int = 1) -> None:
        """Write and archive a row each day, and take a verified backup every `every` days."""
        for _ in range(days):
            self.day += 1
            self.cluster.wall_ns = T0 + self.day * DAY
            self.cluster.put(f"k{self.day}", self.day)
            self.cluster.seal()
            if self.day % every == 0:
                self.cluster.put("last", self.day)
                self.cluster.snapshot(backup=f"{self.path}/snapshots")
                self.verify(self.repository())

    def verify(self, repository: RepositoryFiles, later_ns: int = 0) -> None:
        """Record that the newest backup passed a check, `later_ns` after the time of its state."""
        backup = repository.find("latest")
        time_ns = inventory.state_ns(backup)
        timeline = str(self.cluster.manifest.history.timeline)
        write_check(
            repository,
            Check(backup.id, READ, time_ns + later_ns, "", timeline, backup.published.index, time_ns),
        )

    def restore(self, index: int, timeline: str = "") -> None:
        """Go back to this index, on a new timeline. Its first state is a backup too, and is not verified."""
        disk = RealDisk()
        old = self.cluster
        options = RestoreOptions(
            parse_target(until_index=index),
            data_dir=old.root,
            node_id="n1",
            address="h1:7878",
            repo=str(self.path),
            timeline=timeline,
            segment_bytes=SEGMENT_BYTES,
        )
        env = make_env(disk, old.wall_ns + SECOND)
        report = asyncio.run(restore(env, plan_restore(env, options)))

        self.cluster = Cluster.restored(old, old.root, old.rows_at(report.restored.reached_index))
        base = self.cluster.manifest.snapshot_id
        copy_tree(disk, f"{self.cluster.paths.snapshots}/{base}", f"{self.path}/snapshots/{base}")

    def same_rows(self, old: str) -> upload.SourceSnapshot:
        """Return a new snapshot to upload, with the table files of `old`, as if no row had changed since."""
        cluster, disk = self.cluster, RealDisk()
        cluster.seal()

        published = f"{cluster.paths.snapshots}/{old}"
        manifest = manifest_format.decode(read_file(disk, f"{published}/manifest"), published)
        manifest = manifest._replace(point=LogPoint(*cluster.log.last), time_ns=cluster.now_ns)
        return upload.SourceSnapshot(manifest_format.encode(manifest), _DirectoryFiles(published))

    def repository(self, location: Path | str = "") -> RepositoryFiles:
        """Open the repository, or the one at `location`, as another process would."""
        return RepositoryFiles(self._backends, str(location or self.path), random.randbytes(8))


class _DirectoryFiles:
    """Opens the files of one directory by name, for an `upload.SourceSnapshot`."""

    def __init__(self, directory: str) -> None:
        self._directory = directory

    def open(self, path: str) -> ReadableFile:
        return RealDisk().open(f"{self._directory}/{path}")


def in_memory(months, capabilities=OBJECT_STORE):
    """Copy the repository to a backend that counts requests. Return its `Storage` and the copy."""
    storage, backends = Storage(), Backends(RealDisk())
    backends.mount(MemoryBackend("s3://memory/repo", storage, capabilities))
    repository = RepositoryFiles(backends, "s3://memory/repo", b"x")
    copy(months.repository(), repository, lambda: 0)
    return storage, repository


def files_in(path: Path) -> set[str]:
    """Return all files of a repository that a restore may need."""
    files = (file.relative_to(path) for file in path.rglob("*") if file.is_file())
    return {str(file) for file in files if file.parts[0] != "records"}
