"""The console's SQL knows the types of a typed table. test_page.py describes `browser`."""

from dataclasses import dataclass
from decimal import Decimal

import pytest

import neumann.sync
from tests.support.cluster import Cluster

pytestmark = pytest.mark.release


@dataclass
class Order:
    total: Decimal


def test_the_console_uses_the_recorded_model(browser, tmp_path):
    """Bug: it had no model, so it refused to sort by a price."""
    with Cluster(tmp_path, ("n1",)) as cluster:
        cluster.start("--bootstrap")
        cluster.wait_serving()
        with neumann.sync.connect(cluster.contact, **cluster.access) as db:
            for key, total in (("small", "9.50"), ("large", "250.00")):
                db.table("orders", Order).put(key, Order(Decimal(total)))

        # The record is listed among the internal tables, and so the page opens the other one.
        browser.open(f"{cluster.members[0].admin_url}/#data")
        browser.wait("document.querySelectorAll('#rows tr').length == 2")
        assert browser.run("return document.querySelector('#internal button').value") == "neumann_models"

        browser.type("#sql", "SELECT total FROM orders ORDER BY total DESC LIMIT 1")
        browser.click("#sql-form button")
        browser.wait("columns.cells.length == 1")
        assert browser.run("return document.querySelector('#rows td').innerText") == "250.00"
