"""A restore that root runs, and that does not finish, leaves nothing that locks out the service's user."""

import errno
import os
import shutil

import pytest

from neumann import Repository
from neumann.backup.restore import execute
from neumann.env.disk import RealDisk
from neumann.errors import NeumannError
from neumann.storage.snapshot import renames
from tests.support.cli import run_admin
from tests.support.months import Months

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root changes owners"),
]

SERVICE_UID = 1234


@pytest.fixture
def data(tmp_path):
    """A data directory that belongs to the service's user, without a lock file or scratch/."""
    Months(tmp_path).pass_days(1)
    data = tmp_path / "service"
    Repository(tmp_path / "repo").restore(data, until="latest")

    shutil.rmtree(data / "scratch")
    (data / "lock").unlink()
    for path in (data, *data.rglob("*")):
        os.chown(path, SERVICE_UID, SERVICE_UID)
    return data


@pytest.fixture(params=["command", "library"])
def run_failing_restore(request, data, tmp_path, monkeypatch):
    """A function that restores into `data`, by the command or the library, and asserts that this fails."""

    def by_command():
        words = ["restore", "--repo", tmp_path / "repo", "--until", "latest", "--data-dir", data, "--again"]
        assert run_admin(words, {}, monkeypatch).code != 0

    def by_library():
        with pytest.raises((KeyboardInterrupt, NeumannError)):
            Repository(tmp_path / "repo").restore(data, until="latest", again=True)

    return by_command if request.param == "command" else by_library


def owners(data):
    return {path: path.stat().st_uid for path in data.rglob("*")}


@pytest.mark.parametrize("error", [KeyboardInterrupt(), OSError(errno.EIO, "Input/output error")])
@pytest.mark.parametrize(
    ("module", "step"), [(execute, "replay_into"), (renames, "_swap"), (execute, "_remember_downloads")]
)
def test_the_service_owns_what_is_left(data, run_failing_restore, monkeypatch, module, step, error):
    """The restore fails while it replays the log, while it swaps the states, or afterwards."""

    def fail(*arguments):
        raise error

    monkeypatch.setattr(module, step, fail)
    run_failing_restore()

    assert (data / "lock").exists()
    assert (data / "scratch").exists()
    not_owned = [path for path, owner in owners(data).items() if owner != SERVICE_UID]
    if step == "replay_into":  # The service only deletes the staged files.
        not_owned = [path for path in not_owned if path.is_dir() or not path.is_relative_to(data / "scratch")]
    assert not_owned == []


def test_a_refused_restore_keeps_the_owners_of_a_running_node(data, run_failing_restore):
    lock = RealDisk().lock(str(data / "lock"))
    try:
        os.chown(data / "lock", SERVICE_UID, SERVICE_UID)
        os.chown(data, 54_321, 54_321)  # as with a container's volume
        before = owners(data)

        run_failing_restore()
        assert owners(data) == before
    finally:
        lock.release()
