"""Fails exactly one call of a simulated disk or bucket, and repeats a run for each call that it makes."""

import errno
import os
import traceback
from contextlib import contextmanager

import neumann
from neumann.errors import Unavailable
from tests.sim.disk import SimDisk
from tests.support.memory_backend import Storage


class Fault:
    """Counts the calls while it is armed. The one with this `number` fails. If it `lasts`, so do the later
    calls of the same kind on the same path, until it is disarmed."""

    def __init__(self, number=None, *, lasts=False):
        self.number, self._lasts = number, lasts
        self._broken = None
        self.calls = 0
        self.is_armed = False
        self.failed = ""
        """The call that failed, and the code that made it."""

    @contextmanager
    def armed(self):
        self.is_armed = True
        try:
            yield
        finally:
            self.is_armed = False

    def hits(self, call, path):
        if not self.is_armed:
            return False
        self.calls += 1
        if self.calls - 1 != self.number:
            return self._lasts and (call, path) == self._broken
        self._broken = call, path
        frames = (frame.f_code for frame, _ in traceback.walk_stack(None))
        callers = [code.co_name for code in frames if code.co_filename.startswith(neumann.__path__[0])]
        self.failed = f"{call} {path} in {' < '.join(callers[:7])}"
        return True


class FailingDisk:
    """A SimDisk, or one of its open files, whose calls fail with EIO. A failed sync loses its pages."""

    def __init__(self, target, fault, disk=None, path=""):
        self._target, self._fault, self._disk, self._path = target, fault, disk or target, path

    def __getattr__(self, name):
        method = getattr(self._target, name)
        if name == "close":
            return method

        def call(*arguments, **options):
            path = self._path or arguments[0]
            if self._fault.hits(name, path):
                if name != "sync":
                    raise OSError(errno.EIO, os.strerror(errno.EIO), path)
                self._disk.fail_sync()
            result = method(*arguments, **options)
            return FailingDisk(result, self._fault, self._disk, path) if name == "open" else result

        setattr(self, name, call)
        return call


class FailingStorage(Storage):
    """A bucket. With `loses_response`, only writes fail, and they take effect."""

    def __init__(self, objects, fault, *, loses_response=False):
        super().__init__(objects)
        self._fault, self._loses_response = fault, loses_response

    def request(self, operation, key, effect):
        if (self._loses_response and operation in ("get", "list")) or not self._fault.hits(operation, key):
            return effect()
        if self._loses_response:
            effect()
        raise Unavailable(f"{operation} {key}: injected failure", remedy="try again")


def files_of(disk: SimDisk, directory):
    """The content of each file below a directory, by path. A symbolic link counts as its target's name."""
    files = {}
    for path in (f"{directory.rstrip('/')}/{name}" for name in disk.list(directory)):
        try:
            files[path] = disk.read_link(path)
        except OSError:
            if disk.stat(path).is_directory:
                files |= {path: None} | files_of(disk, path)
            else:
                file = disk.open(path)
                files[path] = file.pread(file.size(), 0)
    return files


def sweep(run, *, lasts=False):
    """Call `run(fault)` without a failure, and then with a failure of each call in turn. Reports all runs
    that raise, because one cause often shows at several calls."""
    run(clean := Fault())
    assert clean.calls
    failures = []
    for number in range(clean.calls):
        try:
            run(fault := Fault(number, lasts=lasts))
            assert fault.failed, "the run is not deterministic"
        except Exception as error:
            frame = traceback.extract_tb(error.__traceback__)[-1]
            failures.append(f"{number}: {fault.failed}\n    {frame.name}:{frame.lineno} {error!r:.400}")
    assert not failures, f"{len(failures)} of {clean.calls} calls:\n" + "\n".join(failures)
