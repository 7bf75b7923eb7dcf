"""Restores that fetch many files of a remote archive at once: the same result, and the same refusals."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import subprocess
import threading
from pathlib import Path

import pytest

from neumann.backends.router import Backends
from neumann.backup.archive.targets import parse_target
from neumann.backup.restore.execute import RestoreReport
from neumann.backup.restore.plan import PathFinder, verify_base
from neumann.env.disk import RealDisk
from neumann.errors import ArchiveGap, Corrupt, InUse, RefusedByState
from tests.support import programs, remotes
from tests.support.histories import Cluster, make_env, rows_in
from tests.support.restores import RestoreOptions, plan_restore, restore

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    """About thirty archived segments."""
    made = Cluster.fresh(RealDisk(), str(tmp_path_factory.mktemp("jobs")), 3)
    for _ in range(30):
        made.work(5)
        made.seal()
    return made


@pytest.fixture(params=["host", pytest.param("bucket", marks=pytest.mark.release)])
def location(
    request: pytest.FixtureRequest, cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> tuple[Path, str]:
    """A copy of the archive on this disk, and its name on the remote place. `upload` copies it there."""
    if request.param == "bucket":
        programs.require("aws")
    found = request.getfixturevalue(request.param)
    for name, value in found.environ.items():
        monkeypatch.setenv(name, value)
    copy = Path(shutil.copytree(cluster.archive, tmp_path / "archive"))
    name = f"{remotes.ALIAS}:{copy}" if request.param == "host" else f"s3://{remotes.BUCKET}/{tmp_path.name}"
    return copy, name


def upload(location: tuple[Path, str]) -> None:
    copy, name = location
    if name.startswith("s3://"):
        subprocess.run(
            [*remotes.aws_command(), "s3", "cp", "--quiet", "--recursive", str(copy), name], check=True
        )


def run(source: str, target: Path, jobs: int, index: int) -> None:
    """One restore."""
    request = RestoreOptions(
        parse_target(None, index, None, False), str(target), "n1", "h1:7878", wal_dir=source, jobs=jobs
    )
    env = make_env()
    assert isinstance(env.backends, Backends)
    try:
        asyncio.run(restore(env, plan_restore(env, request)))
    finally:
        env.backends.close()


def test_many_jobs_reach_what_one_does(location: tuple[Path, str], cluster: Cluster, tmp_path: Path) -> None:
    upload(location)
    for index in (cluster.frames[-1].last, cluster.frames[len(cluster.frames) // 2].last):
        for jobs in (1, 5):
            target = tmp_path / f"{index}-{jobs}"
            run(location[1], target, jobs, index)
            assert rows_in(RealDisk(), str(target)) == cluster.rows_at(index)


def test_a_missing_and_a_corrupt_file_are_distinguished(
    location: tuple[Path, str], cluster: Cluster, tmp_path: Path
) -> None:
    segments = sorted(location[0].glob("*.wal"))
    content = bytearray(segments[10].read_bytes())
    content[len(content) // 2] ^= 1
    segments[10].write_bytes(content)
    upload(location)
    index = cluster.frames[-1].last
    with pytest.raises(Corrupt, match=segments[10].name):
        run(location[1], tmp_path / "damaged", 5, index)
    segments[10].unlink()
    if location[1].startswith("s3://"):
        subprocess.run(
            [*remotes.aws_command(), "s3", "rm", "--quiet", f"{location[1]}/{segments[10].name}"], check=True
        )
    with pytest.raises(ArchiveGap):
        run(location[1], tmp_path / "gap", 5, index)
    assert not (tmp_path / "damaged").exists()
    assert not (tmp_path / "gap").exists()


def test_however_a_restore_ends_its_threads_do(cluster: Cluster, tmp_path: Path) -> None:
    """The threads that fetched for the plan stayed, with their connections, if no restore followed."""

    def fetching() -> list[str]:
        return [thread.name for thread in threading.enumerate() if thread.name.startswith("fetch")]

    def ask(target: Path, to: str = "") -> RestoreReport:
        env = make_env()
        wanted = parse_target(None, cluster.frames[-1].last, None, False)
        request = RestoreOptions(
            wanted, str(target), "n1", "h1:7878", wal_dir=cluster.archive, jobs=4, index_jump=1, to=to
        )
        with contextlib.closing(PathFinder(env, request.request, verify_base)) as finder:
            finder.plan(request.request)
            assert fetching(), "planning uses threads"
        plan = plan_restore(env, request)
        assert not fetching(), "a plan that is never executed leaves none behind"
        return asyncio.run(restore(env, plan))

    target = tmp_path / "target"
    assert not ask(target).already
    assert not fetching()
    assert ask(target).already
    assert not fetching()
    lock = RealDisk().lock(f"{target}/lock")
    with pytest.raises(InUse):
        ask(target)
    lock.release()
    assert not fetching()
    (tmp_path / "other").mkdir()
    (tmp_path / "other/file").touch()
    with pytest.raises(RefusedByState):
        ask(target, str(tmp_path / "other"))
    assert not fetching()
