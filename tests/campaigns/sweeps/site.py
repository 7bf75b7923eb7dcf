"""A simulated machine with a repository, on which the sweeps fail one disk call or bucket request.

The tests pass a function `work(env, repository)` to `Site.run`, optionally with a `Fault` (failing.py) that
selects the call to fail.
"""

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
"""When a test prepares its site. The operation under test runs two hours `LATER`."""
LATER = NOW + 2 * 3600 * SECOND
BUCKETS = ("s3://memory/repo", "s3://memory/copy")


class Site:
    """A disk and two buckets, with a repository at `location` and space for a copy at `second`.

    `kind` is "directory", where the calls of the disk fail, or "bucket", where the requests do. Both may be
    "encrypted". "lost response" is a bucket whose writes take effect and then fail.
    """

    def __init__(self, disk, kind="directory", key_file=""):
        self.disk = disk
        self.buckets = {location: {} for location in BUCKETS}
        self.kind = kind
        self.key_file = key_file
        self.fails_disk = kind.endswith("directory")
        self.location, self.second = ("/repo", "/copy") if self.fails_disk else BUCKETS

    @classmethod
    def new(cls, kind, tmp_path):
        """Return a site with empty repositories. An encrypted one keeps its key in `tmp_path`."""
        key_file = new_key_file(tmp_path) if kind.startswith("encrypted") else ""
        site = cls(SimDisk(), kind, key_file)
        site.env().backends.create_repository(site.location, now_ns=0)
        site.disk.make_dirs("/copy")
        return site

    def fork(self):
        """Return an independent copy of the site."""
        other = copy.copy(self)
        other.disk = self.disk.fork()
        other.buckets = {location: dict(objects) for location, objects in self.buckets.items()}
        return other

    def state(self):
        """Return all files and objects as a hashable value."""
        files = frozenset(files_of(self.disk, "/").items())
        buckets = [frozenset(objects.items()) for objects in self.buckets.values()]
        return files, *buckets

    def env(self, fault=None, now_ns=LATER):
        """Return the Env of a new process that runs no node. `fault` affects its disk or its buckets."""
        disk = FailingDisk(self.disk, fault) if fault and self.fails_disk else self.disk
        entropy = SimEntropy(Random(now_ns))
        backends = Backends(disk, entropy.token(8))
        if self.location in BUCKETS:
            loses_response = self.kind == "lost response"
            for location, objects in self.buckets.items():
                storage = FailingStorage(objects, fault or Fault(), loses_response=loses_response)
                backends.mount(MemoryBackend(location, storage))
        return replace(make_env(disk, now_ns), backends=backends, entropy=entropy)

    def run(self, work, fault=None, now_ns=LATER):
        """Return `work(env, repository)`, called as by the library or a command in a new process."""
        env = self.env(fault, now_ns)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(access, "file_env", lambda backends: env)
            patch.setattr(verify, "sleep", lambda seconds: None)
            with access.opened(self.location, self.key_file) as (_, repository):
                return work(env, repository)

    def copy(self, env, repository):
        """Copy the repository to `second`. Pass this method to `run`."""
        target = RepositoryFiles(env.backends, self.second, env.entropy.token(8), self.key_file)
        return copy_repository(repository, target, env.clock.wall_ns)

    def at_second(self):
        """Return a view of the same disk and buckets, whose repository is the copy at `second`."""
        other = copy.copy(self)
        other.location = self.second
        return other


def restore(root, target=LATEST, timeline=""):
    """Return a function for `Site.run` that restores the repository into the data directory `root`."""

    def work(env, repository):
        options = RestoreOptions(
            target, root, "n1", "n1:7878", timeline=timeline, segment_bytes=SEGMENT_BYTES
        )
        with planned_restore(env, options.request, options.destination, repository) as plan:
            return execute_plan(env, plan)

    return work
