"""A simulated machine with a repository, for the sweeps that fail one call."""

import copy
from dataclasses import replace
from random import Random

import pytest

from neumann.backends.router import Backends
from neumann.backup import verify
from neumann.backup.archive.targets import LATEST
from neumann.backup.copy import copy as copy_repository
from neumann.backup.files import access
from neumann.backup.files.repository import RepositoryFiles
from neumann.backup.restore.execute import execute_plan
from neumann.backup.restore.prepare import planned_restore
from neumann.backup.retention.policy import DAY_NS
from tests.campaigns.protection.scenario import new_key_file
from tests.campaigns.sweeps.failing import FailingDisk, FailingStorage, Fault, files_of
from tests.sim.disk import SimDisk
from tests.sim.interfaces import SimEntropy
from tests.support.histories import SECOND, SEGMENT_BYTES, T0, make_env
from tests.support.memory_backend import MemoryBackend
from tests.support.restores import RestoreOptions

NOW = T0 + 30 * DAY_NS
LATER = NOW + 2 * 3600 * SECOND
BUCKETS = ("s3://memory/repo", "s3://memory/copy")


class Site:
    """A disk and two buckets, with a repository at `location` and space for a copy at `second`.

    `kind` is "directory", where the calls of the disk fail, or "bucket", where the requests do. Both may be
    "encrypted". "lost response" is a bucket whose writes take effect and then fail.
    """

    def __init__(self, disk, kind="directory", key_file=""):
        self.disk, self.buckets = disk, {location: {} for location in BUCKETS}
        self.kind, self.key_file = kind, key_file
        self.fails_disk = kind.endswith("directory")
        self.location, self.second = ("/repo", "/copy") if self.fails_disk else BUCKETS

    @classmethod
    def new(cls, kind, tmp_path):
        """With empty repositories."""
        site = cls(SimDisk(), kind, new_key_file(tmp_path) if kind.startswith("encrypted") else "")
        site.disk.make_dirs("/repo")
        site.disk.make_dirs("/copy")
        return site

    def fork(self):
        other = copy.copy(self)
        other.disk, other.buckets = self.disk.fork(), {name: dict(one) for name, one in self.buckets.items()}
        return other

    def state(self):
        return frozenset(files_of(self.disk, "/").items()), *(
            frozenset(one.items()) for one in self.buckets.values()
        )

    def env(self, fault=None, now_ns=LATER):
        """The Env of a new process that works on files alone."""
        disk = FailingDisk(self.disk, fault) if fault and self.fails_disk else self.disk
        entropy = SimEntropy(Random(now_ns))
        backends = Backends(disk, entropy.token(8))
        for location, objects in self.buckets.items() if self.location in BUCKETS else ():
            storage = FailingStorage(objects, fault or Fault(), loses_response=self.kind == "lost response")
            backends.mount(MemoryBackend(location, storage))
        return replace(make_env(disk, now_ns), backends=backends, entropy=entropy)

    def run(self, work, fault=None, now_ns=LATER):
        """`work(env, repository)` in a new process, as the library and the commands call it."""
        env = self.env(fault, now_ns)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(access, "file_env", lambda backends: env)
            patch.setattr(verify, "sleep", lambda seconds: None)
            with access.opened(self.location, self.key_file) as (_, repository):
                return work(env, repository)

    def copy(self, env, repository):
        target = RepositoryFiles(env.backends, self.second, env.entropy.token(8), self.key_file)
        return copy_repository(repository, target, env.clock.wall_ns)

    def at_second(self):
        other = copy.copy(self)
        other.location = self.second
        return other


def restore(root, target=LATEST, timeline=""):
    def work(env, repository):
        options = {"timeline": timeline, "segment_bytes": SEGMENT_BYTES}
        wanted = RestoreOptions(target, root, "n1", "n1:7878", **options)
        with planned_restore(env, wanted.request, wanted.destination, repository) as plan:
            return execute_plan(env, plan)

    return work
