"""The record of a model during a rolling upgrade from 0.17.0, whose nodes store it and ignore it."""

from dataclasses import dataclass
from decimal import Decimal

import pytest

import neumann.sync
from tests.support.cluster import Cluster
from tests.support.releases import check_out, run_in

pytestmark = pytest.mark.release("upgrades")

LARGEST = "SELECT key FROM orders ORDER BY total DESC LIMIT 1"


@dataclass
class Order:
    total: Decimal


def test_each_node_uses_the_record_once_it_is_upgraded(tmp_path, tmp_path_factory):
    old = check_out(tmp_path_factory.mktemp("old"), "0.17.0")
    with Cluster(tmp_path) as cluster:
        cluster.start("--bootstrap", launcher=old.launcher)
        cluster.wait_voters(3)

        with neumann.sync.connect(cluster.contact, **cluster.access) as db:
            orders = db.table("orders", Order)
            orders.put("small", Order(Decimal("9.50")))
            orders.put("large", Order(Decimal("250.00")))
            assert db.query(LARGEST).rows == [("large",)]

        # An old node refuses a reader without the model, as it always has.
        for member in cluster.members:
            assert member.request("POST", "/query", {"sql": LARGEST}).status == 400
            member.stop()
            member.start()
            cluster.wait_serving()
            assert member.must_request("POST", "/query", {"sql": LARGEST})["rows"] == [["large"]]

        # A client that is not upgraded yet gains the answer too.
        script = (
            "import neumann.sync\n"
            f"with neumann.sync.connect({cluster.contact!r}, **{cluster.access!r}) as db:\n"
            f"    print(db.query({LARGEST!r}).rows)"
        )
        assert run_in(old, script).strip() == "[('large',)]"
