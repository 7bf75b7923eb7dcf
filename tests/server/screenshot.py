"""scripts/screenshot: the web console of a shop, a moment after a script has zeroed 600 order totals."""

import argparse
import math
import random
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

import neumann.sync
from tests.server.browser import Browser
from tests.support.cluster import Cluster
from tests.support.environment import isolate
from tests.support.repositories import created

README_PICTURE = Path(__file__).resolve().parents[2] / "docs" / "console.png"
_TABLE = "orders"
_STEPS = 240  # The shop runs for a minute, in steps of a quarter of a second.
_STEP_S = 0.25
_INCIDENT = range(160, 180)  # the steps in which the faulty script runs
_ZEROED_PER_STEP = 30


class _Shop:
    """Writes the traffic of a shop: orders come in, most are paid and shipped, and a few are cancelled."""

    def __init__(self, db: neumann.sync.Store) -> None:
        self._db = db
        self._random = random.Random(1)
        self._orders: dict[str, dict[str, Any]] = {}
        self._next_number = 10_000

    def do_business(self, step: int) -> None:
        """Create, ship and pay some orders, at a rate that slowly rises and falls."""
        rate = 5 + 1.5 * math.sin(step / 25)
        self._write({self._new_key(): self._new_order() for _ in range(self._random_count_near(rate))})
        self._update(
            self._random_keys(self._random_count_near(rate / 2), "paid"),
            status="shipped",
            parcel=f"P{7000 + step}",
        )
        self._update(self._random_keys(self._random_count_near(rate / 2), "open"), status="paid")

        # Now and then a customer changes an address, or cancels an order.
        if self._random.random() < 0.3:
            self._update(self._random_keys(1, "open"), address=f"{self._random.randrange(1, 99)} High Street")
        if self._random.random() < 0.2:
            for key in self._random_keys(1, "open"):
                del self._orders[key]
                self._db.delete(_TABLE, key)

    def zero_totals(self, script: neumann.sync.Store) -> None:
        """Set the totals of the next orders to zero, through the connection of the faulty script."""
        keys = [key for key, order in self._orders.items() if order["total"]]
        self._write({key: self._orders[key] | {"total": 0} for key in keys[:_ZEROED_PER_STEP]}, script)

    def _random_count_near(self, mean: float) -> int:
        return round(mean * self._random.uniform(0.5, 1.5))

    def _new_key(self) -> str:
        self._next_number += 1
        return str(self._next_number)

    def _new_order(self) -> dict[str, Any]:
        return {"total": self._random.randrange(900, 25_000) / 100, "status": "open"}

    def _random_keys(self, count: int, status: str) -> list[str]:
        keys = [key for key, order in self._orders.items() if order["status"] == status]
        return self._random.sample(keys, min(count, len(keys)))

    def _update(self, keys: list[str], **fields: object) -> None:
        self._write({key: self._orders[key] | fields for key in keys})

    def _write(self, orders: dict[str, dict[str, Any]], db: neumann.sync.Store | None = None) -> None:
        if orders:
            self._orders |= orders
            (db or self._db).batch([neumann.Put(_TABLE, key, order) for key, order in orders.items()])


def _run_shop_with_incident(cluster: Cluster) -> None:
    """Run the shop and the faulty script in real time, and wait until their writes are archived."""
    connect = partial(neumann.sync.connect, cluster.contact, **cluster.access)
    with connect(writer="gunicorn") as db, connect(writer="reprice.py") as script:
        shop, started_s = _Shop(db), time.monotonic()
        for step in range(_STEPS):
            time.sleep(max(0.0, started_s + step * _STEP_S - time.monotonic()))
            shop.do_business(step)
            if step in _INCIDENT:
                shop.zero_totals(script)
        db.wait_protected()


def _select_the_incident(browser: Browser, url: str) -> None:
    """Open the console's page of changes, and select the group of updates that changed `total`."""
    browser.open(f"{url}/#changes")
    browser.wait("document.querySelector('#writers .table button')")
    browser.click("#writers .table button")

    number = browser.wait("[...groups.rows].findIndex(row => row.innerText.includes('total')) + 1")
    browser.click(f"#groups tr:nth-child({number}) td:nth-child(2)")
    browser.wait("verdict.innerText == 'SAFE' && samples.rows.length")


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/screenshot", description=__doc__)
    parser.add_argument("--output", type=Path, default=README_PICTURE)
    parser.add_argument("--width", type=int, default=1280)
    parser.add_argument("--height", type=int, default=1068)
    parser.add_argument("--dark", action="store_true")
    options = parser.parse_args()

    with tempfile.TemporaryDirectory(prefix="neumann-") as scratch:
        root = Path(scratch)
        created(root / "backups")
        sections = {"backup": {"protect": str(root / "backups")}}
        with Cluster(root, sections=sections) as cluster, Browser(root / "profile") as browser:
            cluster.start("--bootstrap")
            cluster.wait_voters(3)
            _run_shop_with_incident(cluster)

            browser.resize(options.width, options.height)
            _select_the_incident(browser, cluster.leader().admin_url)
            browser.run("scrollTo(0, 0); document.documentElement.style.scrollbarWidth = 'none'")
            browser.look(options.output, options.width, options.height, dark=options.dark)
    print(options.output)


if __name__ == "__main__":
    isolate()
    main()
