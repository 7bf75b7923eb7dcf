"""A restore that downloads many files of a remote archive concurrently has the same results and refusals.

`jobs` is the number of download threads. `Cluster` (tests/support/histories.py) writes an archive without a
running node, and `rows_at` gives the rows expected at an index. The SSH host and the S3 store are local.
"""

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
    """A cluster with about thirty archived segments of random writes."""
    cluster = Cluster.fresh(RealDisk(), str(tmp_path_factory.mktemp("jobs")), 3)
    for _ in range(30):
        cluster.work(5)
        cluster.seal()
    return cluster


@pytest.fixture(params=["host", pytest.param("bucket", marks=pytest.mark.release)])
def location(
    request: pytest.FixtureRequest, cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> tuple[Path, str]:
    """A local copy of the archive, and its remote location. Call `upload` before reading from the latter."""
    if request.param == "bucket":
        programs.require("aws")
    server = request.getfixturevalue(request.param)
    for name, value in server.environ.items():
        monkeypatch.setenv(name, value)

    copy = Path(shutil.copytree(cluster.archive, tmp_path / "archive"))
    name = f"{remotes.ALIAS}:{copy}" if request.param == "host" else f"s3://{remotes.BUCKET}/{tmp_path.name}"
    return copy, name


def run_aws(*arguments: str) -> None:
    # In the checkout, .python-version would hide an `aws` that pyenv has for another Python.
    subprocess.run([*remotes.aws_command(), *arguments], check=True, cwd="/")


def upload(location: tuple[Path, str]) -> None:
    """Upload the local copy to the bucket. The SSH host is this machine, and reads the copy itself."""
    copy, name = location
    if name.startswith("s3://"):
        run_aws("s3", "cp", "--quiet", "--recursive", str(copy), name)


def restore_to_index(source: str, target: Path, jobs: int, index: int) -> None:
    request = RestoreOptions(
        parse_target(until_index=index), str(target), "n1", "h1:7878", wal_dir=source, jobs=jobs
    )
    env = make_env()
    assert isinstance(env.backends, Backends)
    try:
        asyncio.run(restore(env, plan_restore(env, request)))
    finally:
        env.backends.close()


def test_many_jobs_reach_what_one_does(location: tuple[Path, str], cluster: Cluster, tmp_path: Path) -> None:
    _, remote = location
    upload(location)
    last, middle = cluster.frames[-1].last, cluster.frames[len(cluster.frames) // 2].last

    for index in (last, middle):
        for jobs in (1, 5):
            target = tmp_path / f"{index}-{jobs}"
            restore_to_index(remote, target, jobs, index)
            assert rows_in(RealDisk(), str(target)) == cluster.rows_at(index)


def test_a_missing_and_a_corrupt_file_are_distinguished(
    location: tuple[Path, str], cluster: Cluster, tmp_path: Path
) -> None:
    local_copy, remote = location
    segment = sorted(local_copy.glob("*.wal"))[10]
    index = cluster.frames[-1].last

    # One bit of a segment is flipped.
    content = bytearray(segment.read_bytes())
    content[len(content) // 2] ^= 1
    segment.write_bytes(content)
    upload(location)
    with pytest.raises(Corrupt, match=segment.name):
        restore_to_index(remote, tmp_path / "damaged", jobs=5, index=index)

    # The same segment is missing.
    segment.unlink()
    if remote.startswith("s3://"):
        run_aws("s3", "rm", "--quiet", f"{remote}/{segment.name}")
    with pytest.raises(ArchiveGap):
        restore_to_index(remote, tmp_path / "gap", jobs=5, index=index)

    assert not (tmp_path / "damaged").exists()
    assert not (tmp_path / "gap").exists()


def test_however_a_restore_ends_its_threads_do(cluster: Cluster, tmp_path: Path) -> None:
    """Bug: if no restore followed a plan, its download threads and their connections stayed."""

    def download_threads() -> list[str]:
        return [thread.name for thread in threading.enumerate() if thread.name.startswith("fetch")]

    def plan_and_restore(target: Path, to: str = "") -> RestoreReport:
        env = make_env()
        wanted = parse_target(until_index=cluster.frames[-1].last)
        request = RestoreOptions(
            wanted, str(target), "n1", "h1:7878", wal_dir=cluster.archive, jobs=4, index_jump=1, to=to
        )

        with contextlib.closing(PathFinder(env, request.request, verify_base)) as finder:
            finder.plan(request.request)
            assert download_threads(), "planning uses threads"

        plan = plan_restore(env, request)
        assert not download_threads(), "a plan that is never executed leaves none behind"
        return asyncio.run(restore(env, plan))

    # The restore succeeds.
    target = tmp_path / "target"
    assert not plan_and_restore(target).already
    assert not download_threads()

    # It has already been done.
    assert plan_and_restore(target).already
    assert not download_threads()

    # It is refused, because the directory is locked.
    lock = RealDisk().lock(f"{target}/lock")
    with pytest.raises(InUse):
        plan_and_restore(target)
    lock.release()
    assert not download_threads()

    # It is refused, because the directory given as `to` is not empty.
    (tmp_path / "other").mkdir()
    (tmp_path / "other/file").touch()
    with pytest.raises(RefusedByState):
        plan_and_restore(target, str(tmp_path / "other"))
    assert not download_threads()
