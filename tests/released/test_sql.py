"""SQL between this release and the last one, whose nodes compare decimals and times as text."""

from dataclasses import dataclass
from decimal import Decimal

import pytest

import neumann.sync
from neumann.errors import RefusedByState
from tests.support.cli import run_admin
from tests.support.cluster import Cluster
from tests.support.releases import check_out, run_in

pytestmark = pytest.mark.integration

ABOVE_100 = "SELECT key FROM orders WHERE total > 100"


@dataclass
class Order:
    total: Decimal


def test_nodes_are_upgraded_before_their_clients(tmp_path, tmp_path_factory, monkeypatch):
    old = check_out(tmp_path_factory.mktemp("old"), "0.16.0")
    with Cluster(tmp_path, ["n1"], is_closed=False) as cluster:
        (member,) = cluster.members
        member.start("--bootstrap", launcher=old.launcher)
        cluster.wait_serving()

        with neumann.sync.connect(member.address) as db:
            db.put("orders", "small", {"total": "9.50"})
            db.put("orders", "large", {"total": "250.00"})

            # The old node would list both orders, with or without a model.
            with pytest.raises(RefusedByState, match="upgrade"):
                db.query("SELECT key FROM orders WHERE total > ?", [Decimal(100)])
            db.table("orders", Order)
            with pytest.raises(RefusedByState, match="upgrade"):
                db.query(ABOVE_100)
            ended = run_admin(("query", ABOVE_100), {"NEUMANN_ADMIN": member.admin_url}, monkeypatch)
            assert (ended.code, ended.out) == (RefusedByState.exit_code, "")
            assert "upgrade" in ended.err

            # The same client works once the node is upgraded.
            member.stop()
            member.start()
            cluster.wait_serving()
            assert db.query(ABOVE_100).rows == [("large",)]

        # So does a client that is not upgraded yet, in the form that its guide teaches.
        script = (
            f"import neumann.sync\nwith neumann.sync.connect({member.address!r}) as db:\n"
            "    print(db.query('SELECT key FROM orders WHERE CAST(total AS REAL) > 100').rows)"
        )
        assert run_in(old, script).strip() == "[('large',)]"
