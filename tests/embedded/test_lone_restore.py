"""`restore_if_missing` does not give the state of a cluster to a store without peers."""

import shlex

import pytest

import neumann.sync
from neumann.errors import RefusedByState
from tests.support.apps import cluster_settings
from tests.support.cluster import BIN, must

pytestmark = pytest.mark.integration


def test_a_store_without_peers_continues_a_cluster_only_by_hand(tmp_path, monkeypatch):
    """Bug: it restored the state beside the running cluster, and both gave out the same lock."""
    monkeypatch.chdir(tmp_path)
    repository = tmp_path / "repo"
    neumann.Repository(repository).create()
    protected = {"protect": repository, "restore_if_missing": True}
    members = cluster_settings("a", "b")

    with (
        neumann.sync.open("a", **members["a"], **protected, wait_s=0),
        neumann.sync.open("b", **members["b"], **protected, wait_s=120) as db,
    ):
        db.put("t", "k", 1)
        db.wait_protected(timeout_s=120)
        with pytest.raises(RefusedByState) as refused:
            neumann.sync.open("lone", **protected)
    assert len(list(repository.glob("wal/*.history"))) == 1

    # The members are gone now, so the remedy's command applies.
    _, _, arguments = refused.value.remedy.partition("neumann-admin ")
    must([BIN / "neumann-admin", *shlex.split(arguments)])
    with neumann.sync.open("lone", **protected) as db:
        assert db.get("t", "k").value == 1
