"""Runs the commands of docs/guides/monitoring.md, sizing.md and security.md on three nodes with `protect`.

A `Site` simulates the pages' machines, and collects output that differs from a page in `site.problems`.
"""

import os
import uuid

import pytest

import neumann.sync
from tests.support import programs
from tests.support.cluster import ONE_LEADER
from tests.support.pages import DOCS, blocks
from tests.support.repositories import created
from tests.support.site import Site, dialogue

pytestmark = pytest.mark.release("procedures")

MONITORING, SIZING, SECURITY = (DOCS / f"guides/{name}.md" for name in ("monitoring", "sizing", "security"))


def consoles(page):
    return [block for block in blocks(page) if block.language == "console"]


def type_block(site, block):
    for typed in dialogue(block):
        site.type(typed, block.line)


@pytest.mark.timeout(600)
def test_the_commands_print_what_the_pages_show(tmp_path):
    programs.require("curl")
    repository = created(tmp_path / "backup/backups/neumann")
    site = Site(tmp_path, MONITORING, {"backup": {"protect": str(repository)}, **ONE_LEADER})
    # These words vary with the moment of the request.
    site.replaced = {"up to now": "up to ...", "lag 0 entries": "lag ...", "taken 40 s ago,": "..."}
    site.replaced["verified 14 s ago, drill 30 s ago"] = "drill 30 s ago"
    degraded, down, restart = (b for b in consoles(MONITORING) if b.section == "The three verdicts")
    n1 = site.cluster["n1"]

    try:
        site.cluster.start("--bootstrap")
        site.cluster.wait_voters(3)
        for key in ("berlin", "rome"):
            site.put(key, 0)
        n1.must_request("PUT", "/kv/customers/ann", {"city": "rome"})
        site.cluster.wait_for(lambda status: status["verdict"] == "SAFE", "SAFE")
        n1.must_admin("backup")

        # A healthy cluster. The status comes last, because it shows the sizing guide's drill.
        for block in consoles(SECURITY) + consoles(SIZING):
            type_block(site, block)
        site.cluster.wait_for(lambda status: status["protection"]["last_drill"], "the drill is known")
        for block in consoles(MONITORING):
            if block not in (degraded, down, restart):
                type_block(site, block)

        # Stop one node after the other, and start both again.
        site.systemctl("n3", "stop")
        site.cluster.wait_for(lambda status: "contact with n3" in status["reason"], "n3 is missed")
        type_block(site, degraded)
        site.systemctl("n2", "stop")
        site.cluster.wait_for(lambda status: "start n2" in status["remedy"], "both are missed")
        type_block(site, down)
        type_block(site, restart)
    finally:
        site.close()

    assert not site.problems, "\n\n".join(site.problems)


@pytest.mark.parametrize("value_bytes", [300, 10_000])
def test_a_put_logs_its_key_and_value_and_about_70_bytes(tmp_path, value_bytes):
    """The sizing guide estimates the log with this figure."""
    puts, key_bytes = 100, len(str(uuid.uuid4()))

    with neumann.sync.open(tmp_path / "data", protect=created(tmp_path / "backups")) as db:
        for _ in range(puts):
            db.put("orders", str(uuid.uuid4()), os.urandom(value_bytes))

    # The log also has the few entries of the store's start.
    log_bytes = sum(path.stat().st_size for path in tmp_path.glob("backups/wal/*.wal*"))
    assert 50 < log_bytes / puts - key_bytes - value_bytes < 100
