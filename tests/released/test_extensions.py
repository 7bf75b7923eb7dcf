"""Today's client works with nodes of release 0.6.0, which announce no extension of the protocol.

An extension is a request parameter that a client sends only to nodes that announce it. Calls that need one
are refused by an old node, and the others must work. `Driver` lets a synchronous test use the async client.
"""

from contextlib import closing
from dataclasses import dataclass

import pytest

import neumann
import neumann.sync
from neumann.errors import BadInput, RefusedByState
from tests.contract.driver import Driver
from tests.support.cluster import Cluster
from tests.support.releases import check_out

pytestmark = pytest.mark.integration

TEAMS = {"team": neumann.one_of([1, 2])}


@dataclass
class User:
    team: int


def use_what_every_node_serves(db):
    """Run typed-table calls, a transaction and a query, which work without any extension."""
    users = db.table("users", User, keep_unknown=True)
    db.put("users", "a", {"team": 1, "plan": "paid"})
    runs = []

    def change(tx):
        table = tx.table("users", User)
        runs.append(tx.get_many("t", ["runs", "absent"]))
        assert len(list(table.find(order_by="team"))) == table.count() == table.count({"team": 1}) == 1
        if len(runs) == 1:  # Cause a conflict, so that the transaction runs again, on a pinned view.
            db.increment("t", "runs", expires_in=600)
        else:
            tx.increment("t", "runs")
            table.update("a", lambda user: User(2))

    db.transact(change)
    assert [row.value for row in users.find(order_by="team", start=0)] == [User(2)]
    assert db.query("SELECT team, plan FROM users").rows == [(2, "paid")]


@pytest.mark.parametrize("api", ["sync", "async"])
def test_one_client_follows_an_upgrade_and_a_downgrade(tmp_path, tmp_path_factory, api):
    old = check_out(tmp_path_factory.mktemp("release"), "0.6.0")
    with Cluster(tmp_path, ids=["n1"]) as cluster, closing(Driver()) as driver:
        cluster.start("--bootstrap", launcher=old.launcher)
        store = (neumann.sync if api == "sync" else neumann).connect(cluster.contact, timeout_s=60)
        with closing(store if api == "sync" else driver.call(store.__aenter__)) as db:
            db.table("empty", User)
            # Each call with the error that an old node causes. On a new node, each returns 1.
            calls_with_extensions = [
                (RefusedByState, lambda: db.count("users", TEAMS)),
                (RefusedByState, lambda: len(list(db.find("users", TEAMS)))),
                (RefusedByState, lambda: db.transact(lambda tx: tx.count("users", TEAMS))),
                (BadInput, lambda: len(db.query("SELECT count(team) FROM empty").rows)),
            ]
            use_what_every_node_serves(db)

            # After an upgrade of the node, the same client uses the extensions.
            cluster["n1"].stop()
            cluster.start()
            assert [call() for _, call in calls_with_extensions] == [1, 1, 1, 1]

            # After a downgrade, it does without them again.
            cluster["n1"].stop()
            cluster.start(launcher=old.launcher)
            use_what_every_node_serves(db)
            for refusal, call in calls_with_extensions:
                with pytest.raises(refusal):
                    call()


def test_an_import_into_an_old_node_says_that_it_has_no_name(tmp_path, tmp_path_factory):
    old = check_out(tmp_path_factory.mktemp("release"), "0.6.0")
    (tmp_path / "rows.csv").write_text("key,n\na,1\nb,1\n")
    with Cluster(tmp_path, ids=["n1"]) as cluster:
        cluster.start("--bootstrap", launcher=old.launcher)
        with neumann.sync.connect(cluster.contact, timeout_s=60) as db:
            db.put("t", "a", {"n": 1})

            ended = cluster["n1"].admin("import", tmp_path / "rows.csv", "--table=t")

            assert ended.code == 0, ended.err
            assert ended.err.count("unnamed") == 1, ended.err
            assert db.count("t") == 2
