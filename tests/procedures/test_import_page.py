"""Runs the commands of docs/guides/import-and-export.md on the page's embedded store, and on one server.

`site.type` runs a command, and collects output that differs from the page in `site.problems`.
test_pycon.py runs the example for SQLite, and tests/embedded/test_projects.py the recipe for pandas.
"""

import sys

import pytest

import neumann.sync
from tests.support.cluster import Cluster, must
from tests.support.pages import DOCS, blocks
from tests.support.site import Site, dialogue

pytestmark = pytest.mark.release("procedures")

PAGE = DOCS / "guides/import-and-export.md"
CITIES = {"berlin": {"country": "DE"}, "rome": {"country": "IT"}}


def test_the_commands(tmp_path):
    directory = tmp_path / "app/tmp"  # where the site runs the commands of `app$`
    directory.mkdir(parents=True)
    setup = next(blocks(PAGE))
    must(["env", "-C", directory, sys.executable, "-c", setup.text])

    consoles = [block for block in blocks(PAGE) if block.language == "console"]
    commands = [(typed, block.line) for block in consoles for typed in dialogue(block)]
    # The page shows the content of the CSV file that it imports.
    (products,) = (typed.printed for typed, _ in commands if typed.command == "cat products.csv\n")
    (directory / "products.csv").write_text(products)

    site = Site(tmp_path, PAGE, {})
    site.cluster = Cluster(tmp_path, ["n1"])
    site.replaced["http://10.0.0.1:9090"] = site.cluster["n1"].admin_url
    try:
        site.cluster.start("--bootstrap")
        for typed, line in commands:
            site.type(typed, line)
        on_server = site.cluster["n1"].must_request("GET", "/kv/cities")["rows"]
    finally:
        site.close()

    assert not site.problems, "\n".join(site.problems)
    assert {row["key"]: row["value"] for row in on_server} == CITIES

    # Any number matches any other in a command's output, so compare the rows themselves.
    with neumann.sync.open(directory / "data") as db:
        assert {row.key: row.value for row in db.scan("towns")} == CITIES
        assert db.get("products", "lamp-1").value == {"name": "Desk lamp", "stock": 12, "firmware": "3.10"}
