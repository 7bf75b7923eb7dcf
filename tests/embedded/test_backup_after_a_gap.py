"""Which backup closes a gap in the archive of an archive_command."""

import pytest

import neumann.sync
from neumann import Repository

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("command", ["cp %p {}/%f", "gzip < %p > {}/%f.gz"])
def test_only_a_backup_beside_the_log_closes_a_gap(tmp_path, command):
    """Bug: a backup to a scratch directory made the status SAFE, although `latest` could not be restored."""
    data, repo, scratch = (tmp_path / name for name in ("data", "repo", "scratch"))
    for location in (repo, scratch):
        Repository(location).create()
    (repo / "wal").mkdir()
    archive_command = command.format(repo / "wal")

    # Archiving is stopped for a while.
    with neumann.sync.open(data, archive_command=archive_command) as db:
        db.put("t", "archived", 1)
        db.wait_protected()
    with neumann.sync.open(data) as db:
        db.archive_stop("an outage")

    with neumann.sync.open(data, archive_command=archive_command) as db:
        db.wait_protected()
        db.backup(scratch)
        assert db.status().verdict == "DEGRADED"

        db.backup(repo)
        assert db.status().verdict == "SAFE"

    with neumann.sync.open(data, archive_command=archive_command) as db:
        assert db.status().problems == ()
