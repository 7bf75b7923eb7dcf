"""`expire` and `backup-copy` are safe if they are killed, or if another program runs, before any step.

A step is one change of the repository. `before_step(n, act)` calls `act` before step n, and yields the list
of the steps that have begun. Expiry takes two runs: the first marks files, and a run at least an hour later
deletes them.

`Months` (tests/support/months.py) builds a repository on a simulated clock that starts at T0. Each day writes
and archives a row, and takes a verified backup.
"""

import shutil
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from neumann.backup import expire, upload
from neumann.backup.copy import copy
from neumann.backup.files.repository import RepositoryFiles
from neumann.backup.retention.policy import Keep
from neumann.storage.snapshot.verify import verify_snapshot
from tests.backup.conftest import problems_in
from tests.backup.steps import Killed, before_step, kill
from tests.support.bucket import LOCATION, serving
from tests.support.histories import SECOND, T0
from tests.support.months import Months, files_in

pytestmark = pytest.mark.integration

HOUR = 3600 * SECOND
KEEP = Keep(snapshot_days=2, full_days=3, weekly_days=4)


def run_expire(repository: RepositoryFiles, at_ns: int) -> None:
    """Run `expire --confirm` at this time."""
    expire.expire(repository, KEEP, lambda: at_ns, confirm=True)


def interrupt_at_each_step(run: Callable[[int], int], stride: int) -> None:
    """Call `run` for every `stride`-th step. `run(n)` interrupts step n, and returns how many steps began."""
    number = 0
    while run(number) > number:
        number += stride

    assert number > 0, "no step was interrupted"


@pytest.mark.costly("data loss: a kept file is deleted")
def test_expire_killed_before_any_step(tmp_path: Path) -> None:
    """A check then finds no problem, no kept file is missing, and the next run completes the work."""
    months = Months(tmp_path)
    months.pass_days(10)
    run_expire(months.repository(), T0)

    # An undisturbed second run shows which files should remain.
    shutil.copytree(months.path, tmp_path / "done")
    run_expire(months.repository(tmp_path / "done"), T0 + HOUR)
    kept_files = files_in(tmp_path / "done")
    assert kept_files < files_in(months.path)

    def run(number: int) -> int:
        location = tmp_path / f"{number}"
        shutil.copytree(months.path, location)
        with before_step(number, kill) as begun:
            try:
                run_expire(months.repository(location), T0 + HOUR)
            except Killed:
                assert len(begun) > number

        assert kept_files <= files_in(location)
        assert problems_in(months.repository(location)) == []
        run_expire(months.repository(location), T0 + HOUR)
        assert files_in(location) == kept_files
        return len(begun)

    interrupt_at_each_step(run, stride=2)


def test_copy_killed_before_any_step(tmp_path: Path) -> None:
    """No backup is visible at the target before it is complete, and the next copy completes the work."""
    months = Months(tmp_path)
    months.pass_days(2)

    def run(number: int) -> int:
        location = tmp_path / f"{number}"
        location.mkdir()
        with before_step(number, kill) as begun:
            try:
                copy(months.repository(), months.repository(location), lambda: T0)
            except Killed:
                assert len(begun) > number

        assert all(backup.is_complete for backup in months.repository(location).backups() if backup.manifest)
        copy(months.repository(), months.repository(location), lambda: T0)
        assert problems_in(months.repository(location)) == []
        assert files_in(location) == files_in(months.path)
        return len(begun)

    interrupt_at_each_step(run, stride=7)


@pytest.fixture
def new_location(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[], str]]:
    """A function that returns a new, empty location in the local S3 server."""
    (tmp_path / "bucket").mkdir()
    with serving(tmp_path / "bucket") as bucket:
        for name, value in bucket.environ.items():
            monkeypatch.setenv(name, value)
        yield lambda: f"{LOCATION}/{uuid.uuid4()}"


@pytest.mark.costly("data loss: a backup without its tables")
@pytest.mark.parametrize("first", ["expire", "backup"])
def test_a_backup_that_is_made_meanwhile_keeps_its_tables(
    tmp_path: Path, new_location: Callable[[], str], first: str
) -> None:
    """In an object store, a new backup wants to reuse the table file of a backup that is expiring.

    The program `first` is interrupted before a step. The other one then runs to its end, and so does another
    `expire`.
    """
    months = Months(tmp_path)
    months.pass_days(15, every=5)
    oldest = months.repository().backups()[-1].id
    source = months.same_rows(oldest)
    shutil.rmtree(months.path / "wal")

    # Each run starts from these objects, in which the oldest backup is marked.
    template = new_location()
    copy(months.repository(), months.repository(template), lambda: T0)
    run_expire(months.repository(template), T0)
    objects = read_tree(months.repository(template), "")

    def run(number: int) -> int:
        location = new_location()
        store = months.repository(location).backend
        for path, data in objects.items():
            store.write(path, data)

        def back_up() -> None:
            upload.create(months.repository(location), source, T0 + HOUR)

        def expire_marked() -> None:
            run_expire(months.repository(location), T0 + HOUR)

        interrupted, other = (expire_marked, back_up) if first == "expire" else (back_up, expire_marked)

        def interrupt() -> None:
            other()
            expire_marked()

        with before_step(number, interrupt) as begun:
            interrupted()
        repository = months.repository(location)
        if len(begun) <= number:  # there was no such step
            other()

        new, *left = repository.backups()
        assert len(left) == 2
        assert oldest not in {backup.id for backup in left}
        verify_snapshot(repository.files, new.published.path)
        return len(begun)

    interrupt_at_each_step(run, stride=2)


def read_tree(repository: RepositoryFiles, folder: str) -> dict[str, bytes]:
    """Return the contents of all files below `folder`, by their paths."""
    files: dict[str, bytes] = {}
    for name in repository.files.list(f"{repository.location}/{folder}".rstrip("/")):
        path = f"{folder}{name}"
        if repository.files.stat(f"{repository.location}/{path}").is_directory:
            files |= read_tree(repository, f"{path}/")
        else:
            files[path] = repository.read(path)
    return files
