"""A command that fills a disk says which one.

Bug: the error was `this machine: No space left on device`. The incomplete file was removed, so `df` did not
show the disk either.
"""

import os
import subprocess

import pytest

import neumann.sync
from neumann.backends.keys import create_key_file
from neumann.errors import StorageFailed
from neumann.format import names
from tests.support.cluster import BIN
from tests.support.repositories import created

pytestmark = pytest.mark.integration

MOUNT_SMALL_DISK = "mount -n -t tmpfs -o size=64k none small"
FILL_IT = "head -c 65536 /dev/zero >small/filler"
REPO = "--repo repo --encryption-key-file key"


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    """A running store of 200 kB in `data`, its encrypted backup in `repo`, and the mount point `small`."""
    if subprocess.run(["unshare", "-rm", "true"], capture_output=True).returncode:
        pytest.skip("needs a mount namespace")
    root = tmp_path_factory.mktemp("full")
    (root / "small").mkdir()
    created(root / "repo")
    create_key_file(str(root / "key"))

    with neumann.sync.open(root / "data", shared=True, encryption_key_file=str(root / "key")) as db:
        db.put("t", "photo", os.urandom(200_000))
        db.backup(root / "repo")
        yield root


def run_beside_small_disk(directory, script):
    """Run a shell script in a mount namespace of its own, in which `small` is a disk of 64 KiB."""
    return subprocess.run(
        ["unshare", "-rm", "sh", "-c", f"{MOUNT_SMALL_DISK} && {script}"],
        cwd=directory,
        env=os.environ | {"PATH": f"{BIN}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
    )


@pytest.mark.parametrize(
    "script",
    [
        "neumann-admin repo-create --repo small; neumann-admin backup --data-dir data --repo small",
        "neumann-admin export t --data-dir data --output small/rows",
        f"{FILL_IT}; neumann-admin drill {REPO} --textfile small/metrics",
        "TMPDIR=$PWD/small neumann-admin export t --data-dir data --output rows.csv",
        f"TMPDIR=$PWD/small neumann-admin export t {REPO} --until latest --output rows",
        "seq 50000 | TMPDIR=$PWD/small neumann-admin import - --dry-run",
    ],
    ids=["repository", "export", "textfile", "CSV spool", "downloaded table file", "import from a pipe"],
)
def test_the_full_disk_is_named(directory, script):
    ended = run_beside_small_disk(directory, script)

    assert ended.returncode == StorageFailed.exit_code
    assert f"neumann-admin: {directory}/small" in ended.stderr


@pytest.mark.parametrize(
    "command", ["export t", "export t --csv --output /dev/stdout", "get t photo", "status"]
)
def test_a_full_standard_output_is_named(directory, command):
    """Bug: with output left in its buffer, Python failed again at exit, and changed the exit code to 120."""
    script = f"env -u PYTHONUNBUFFERED neumann-admin {command} --data-dir data >/dev/full"

    ended = run_beside_small_disk(directory, script)

    assert ended.returncode == StorageFailed.exit_code
    assert "neumann-admin: standard output" in ended.stderr


@pytest.mark.parametrize("before", ["true", FILL_IT], ids=["in a table file", "in the first record"])
def test_the_error_of_a_full_repository_has_no_temporary_name(directory, before):
    """That name changes with each retry, and a node logs a failed upload whenever its error changes."""
    backup = "neumann-admin backup --data-dir data --repo small/repo"

    ended = run_beside_small_disk(directory, f"mkdir small/repo; {before}; {backup}")

    assert f"{directory}/small/repo" in ended.stderr
    assert names.TEMPORARY not in ended.stderr
