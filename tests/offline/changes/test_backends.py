"""`diff` and `history` read an encrypted repository on each backend.

The fixture `location` is an empty repository on each backend in turn. `Cluster` writes a log and a backup
without a node, and `run_admin_process` runs `neumann-admin`.
"""

import pytest

import neumann
from neumann.env.disk import RealDisk
from tests.embedded.driving import run_admin_process
from tests.support.histories import Cluster

pytestmark = pytest.mark.integration


@pytest.mark.release
def test_an_encrypted_repository(location, tmp_path):
    source = tmp_path / "source"
    cluster = Cluster.fresh(RealDisk(), str(tmp_path), archive=f"{source}/wal")
    cluster.put("k", 1)
    backup = cluster.snapshot(f"{source}/snapshots")
    cluster.put("k", 2)
    cluster.seal()

    # Copy them to an encrypted repository.
    assert run_admin_process("key-create", tmp_path / "key").code == 0
    repo = neumann.Repository(location, encryption_key_file=tmp_path / "key")
    assert not neumann.Repository(source).copy_to(repo).problems

    [change] = repo.diff(backup.snapshot_id)
    assert (change.before.value, change.after.value) == (1, 2)
    assert list(repo.history("t", "k", backup.snapshot_id)) == [change]
