"""expire and backup-copy, killed before any of their steps, and with another program at work in between."""

from __future__ import annotations

import shutil
import uuid
from collections.abc import Callable
from pathlib import Path

import pytest

from neumann.backup import expire, upload
from neumann.backup.copy import copy
from neumann.backup.files.repository import RepositoryFiles
from neumann.backup.retention.policy import Keep
from neumann.storage.snapshot.verify import verify_snapshot
from tests.backup.conftest import problems_in
from tests.backup.steps import Killed, before_step, kill
from tests.support.histories import SECOND, T0
from tests.support.months import Months, files_in
from tests.support.remotes import BUCKET, Store

pytestmark = pytest.mark.integration

HOUR = 3600 * SECOND
KEEP = Keep(2, 3, 4)


def run_expire(repository: RepositoryFiles, at_ns: int) -> None:
    """`expire --confirm` at this time."""
    expire.expire(repository, KEEP, lambda: at_ns, confirm=True)


def each_step(run: Callable[[int], int], stride: int) -> None:
    """`run(n)` interrupts at step n, and returns how many steps there were."""
    number = 0
    while run(number) > number:
        number += stride


def test_expire_killed_before_any_step(tmp_path: Path) -> None:
    """A drill finds nothing wrong then, all that stays is there, and the next run ends the work."""
    months = Months(tmp_path)
    months.pass_days(10)
    run_expire(months.repository(), T0)
    shutil.copytree(months.path, tmp_path / "done")
    run_expire(months.repository(tmp_path / "done"), T0 + HOUR)
    wanted = files_in(tmp_path / "done")
    assert wanted < files_in(months.path)

    def run(number: int) -> int:
        location = tmp_path / f"{number}"
        shutil.copytree(months.path, location)
        with before_step(number, kill) as begun:
            try:
                run_expire(months.repository(location), T0 + HOUR)
            except Killed:
                assert len(begun) > number
        assert wanted <= files_in(location)
        assert problems_in(months.repository(location)) == []
        run_expire(months.repository(location), T0 + HOUR)
        assert files_in(location) == wanted
        return len(begun)

    each_step(run, 2)


def test_copy_killed_before_any_step(tmp_path: Path) -> None:
    """No backup is visible there before it is complete, and the next copy ends the work."""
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

    each_step(run, 7)


@pytest.fixture
def stored(bucket: Store, monkeypatch: pytest.MonkeyPatch) -> Callable[[], str]:
    """Names an empty location in an object store."""
    for name, value in bucket.environ.items():
        monkeypatch.setenv(name, value)
    return lambda: f"s3://{BUCKET}/{uuid.uuid4()}"


@pytest.mark.parametrize("first", ["expire", "backup"])
def test_a_backup_that_is_made_meanwhile_keeps_its_tables(
    tmp_path: Path, stored: Callable[[], str], first: str
) -> None:
    """In an object store. The new backup has the only table of one that goes, and may find it there. Each of
    the two programs runs as a whole before any step of the other, and then a second `expire` does."""
    months = Months(tmp_path)
    months.pass_days(15, every=5)
    oldest = months.repository().backups()[-1].id
    source = months.same_rows(oldest)
    shutil.rmtree(months.path / "wal")
    model = stored()
    copy(months.repository(), months.repository(model), lambda: T0)
    run_expire(months.repository(model), T0)
    objects = read_tree(months.repository(model), "")

    def run(number: int) -> int:
        location = stored()
        store = months.repository(location).backend
        for path, data in objects.items():
            store.write(path, data)

        def back_up() -> None:
            upload.create(months.repository(location), source, T0 + HOUR)

        def clean() -> None:
            run_expire(months.repository(location), T0 + HOUR)

        one, other = (clean, back_up) if first == "expire" else (back_up, clean)
        with before_step(number, lambda: (other(), clean())) as begun:
            one()
        repository = months.repository(location)
        if len(begun) <= number:  # there was no such step
            other()
        new, *left = repository.backups()
        assert len(left) == 2
        assert oldest not in {backup.id for backup in left}
        verify_snapshot(repository.files, new.published.path)
        return len(begun)

    each_step(run, 2)


def read_tree(repository: RepositoryFiles, folder: str) -> dict[str, bytes]:
    """All files of a repository by their paths."""
    files: dict[str, bytes] = {}
    for name in repository.files.list(f"{repository.location}/{folder}".rstrip("/")):
        path = f"{folder}{name}"
        data = (
            None
            if repository.files.stat(f"{repository.location}/{path}").is_directory
            else repository.read(path)
        )
        files |= read_tree(repository, f"{path}/") if data is None else {path: data}
    return files
