"""The runbook's procedure for a full repository works on a small file system that really fills up.

A `Site` runs the runbook's commands, and collects output that differs from the page in `site.problems`.
"""

import errno
import os
import shutil
import subprocess

import pytest

import neumann.sync
from tests.support.cluster import BIN, must, run
from tests.support.months import Months
from tests.support.pages import DOCS
from tests.support.polling import wait_until
from tests.support.repositories import created
from tests.support.site import Site

pytestmark = pytest.mark.release("procedures")


@pytest.fixture
def site(tmp_path):
    """A site whose repository is an empty tmpfs of 32 MiB."""
    site = Site(tmp_path, DOCS / "runbook.md", {})
    created(site.repository)
    mount = ["mount", "-t", "tmpfs", "-o", "size=32m", "neumann-test", site.repository]
    if subprocess.run(mount, capture_output=True).returncode:
        pytest.skip("needs root, to mount a small tmpfs")
    yield site
    subprocess.run(["umount", "--lazy", site.repository], check=True)


def test_the_procedure_leads_back_to_safe(site):
    # Give the repository twelve days of backups. Its first one replaces the page's example of a backup id.
    months = Months(site.root / "earlier")
    months.cluster.put("large", os.urandom(400_000))
    months.pass_days(12)
    shutil.copytree(months.path, site.repository, dirs_exist_ok=True)
    repository = neumann.Repository(site.repository)
    site.replaced["1207-3"] = repository.list().backups[0].id
    status_command = [str(BIN / "neumann-admin"), "status", "--data-dir", str(site.root / "data")]

    with neumann.sync.open(site.root / "data", protect=site.repository, restore_if_missing=True) as db:
        # Restore a store from it, and wait until that is SAFE.
        must([*status_command, "--wait", "120"])
        wait_until((site.repository / "records/log/expiry.json").exists)

        # Fill the file system. The status then suggests the commands that free space.
        with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
            (site.repository / "other data").write_bytes(bytes(32 << 20))
        db.put("t", "while full", os.urandom(20_000))
        wait_until(
            lambda: all(command in run(status_command).out for command in ("expire --repo", "backup-delete"))
        )

        # After the procedure, the store is SAFE again, and the row that had to wait is archived.
        site.section("The repository is full")
        must([*status_command, "--wait", "120"])
    assert not site.problems, "\n\n".join(site.problems)
    with repository.open_at("latest") as state:
        assert state.get("t", "while full") is not None
