"""Today's clients and commands at a node of the last release, and the reverse."""

from dataclasses import make_dataclass
from datetime import UTC, datetime

import pytest

import neumann.sync
from neumann.errors import BadInput
from tests.support.cli import run_admin
from tests.support.cluster import Cluster
from tests.support.releases import LAST, check_out, run_in

pytestmark = pytest.mark.integration


@pytest.mark.release("upgrades")
def test_a_client_works_before_and_after_the_upgrade_of_its_node(tmp_path, tmp_path_factory, monkeypatch):
    old = check_out(tmp_path_factory.mktemp("old"), LAST)
    file = tmp_path / "rows.csv"
    file.write_text("key,value\na,1\nb,2\n")

    with Cluster(tmp_path, ["n1"], is_closed=False) as cluster:
        (member,) = cluster.members
        member.start("--bootstrap", launcher=old.launcher)
        cluster.wait_serving()

        environ = {"NEUMANN_ADMIN": member.admin_url}
        assert run_admin(("import", file, "--table", "t"), environ, monkeypatch).code == 0
        with neumann.sync.connect(member.address) as db:
            assert [row.value for row in db.get_many("t", ["a", "b"])] == [1, 2]

            # A table without a model changes no query. The old node refuses an empty one, and does not guess.
            db.table("t")
            db.table("refunds")
            refunded = "SELECT (SELECT sum(value) FROM refunds) FROM t"
            assert db.query("SELECT count(*) FROM t").rows == [(2,)]
            with pytest.raises(BadInput, match="refunds"):
                db.query(refunded)

            # The same client works once the node is upgraded.
            member.stop()
            member.start()
            cluster.wait_serving()
            assert [row.value for row in db.get_many("t", ["a", "b"])] == [1, 2]
            assert db.query(refunded).rows == [(None,), (None,)]

        # So does a client that is not upgraded yet.
        script = (
            f"import neumann.sync\nwith neumann.sync.connect({member.address!r}) as db:\n"
            "    print([row.value for row in db.get_many('t', ['a', 'b'])], db.query('SELECT 3').rows)"
        )
        assert run_in(old, script).strip() == "[1, 2] [(3,)]"


@pytest.mark.release("upgrades")
def test_the_record_of_a_model_serves_writers_readers_and_nodes_of_both_releases(tmp_path, tmp_path_factory):
    old = check_out(tmp_path_factory.mktemp("old"), LAST)
    Order = make_dataclass("Order", [("at", datetime), ("state", str, "new")])
    counting = "SELECT COUNT(*) FROM orders WHERE {} = 'new'"

    with Cluster(tmp_path, ["n1"], is_closed=False) as cluster:
        (member,) = cluster.members
        member.start("--bootstrap", launcher=old.launcher)
        cluster.wait_serving()

        # The old node reads today's record, and can name a row for today's refusal.
        with neumann.sync.connect(member.address) as db, neumann.sync.connect(member.address) as reader:
            db.put("orders", "plain", {"at": "2027-06-01T00:00:00"})
            db.table("orders", Order).put("typed", Order(datetime(2027, 1, 1, tzinfo=UTC), "paid"))
            assert list(reader.query(counting.format("COALESCE(state, 'new')"))) == [(1,)]
            with pytest.raises(BadInput) as refused:
                list(db.table("orders", Order).find(order_by="at"))
            assert refused.value.detail["key"] == "plain"

        # At today's node, an old script records its own default, which reaches no other reader.
        member.stop()
        member.start()
        cluster.wait_serving()
        script = f"""
import dataclasses, neumann.sync
Cancelled = dataclasses.make_dataclass("Cancelled", [("state", str, "cancelled")])
with neumann.sync.connect({member.address!r}) as db, neumann.sync.connect({member.address!r}) as reader:
    db.table("orders", Cancelled).put("script", Cancelled())
    print(reader.query("SELECT state FROM orders ORDER BY key").rows)
"""
        assert run_in(old, script).strip() == "[(None,), ('cancelled',), ('paid',)]"
        with neumann.sync.connect(member.address) as reader, pytest.raises(BadInput, match="COALESCE"):
            reader.query(counting.format("state"))
