"""docs/runbook.md, typed: each command as it is printed, on real processes, and what it prints and does.

The sections share one cluster (site.py). They run in the order of ORDER, because each of them ends with a
cluster that serves.
"""

from __future__ import annotations

import re
import time
import tomllib
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from neumann.cli.verbs import group
from tests import tools
from tests.procedures.pages import DOCS, blocks
from tests.procedures.site import Site, dialogue

PAGE, BY_HAND = DOCS / "runbook.md", DOCS / "guides/standard-tools.md"
ORDER = (
    "Set-up",
    "Look first",
    "Before a risky change",
    "The archive fails",
    "What you do by hand",
    "Bring rows back",
    "Go back to a moment",
    "One disk is lost",
    "An old node comes back",
    "Members",
    "A majority is lost",
    "All nodes are lost",
)
LINES_MAX, COMMANDS_MAX = 300, 5


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    tools.require("curl")
    [config] = [block for block in blocks(PAGE) if block.language == "toml"]
    sections = tomllib.loads(config.text.replace("/mnt/backup", str(tmp_path / "backup/backups/neumann")))
    made = Site(tmp_path, PAGE, sections)
    try:
        yield made
    finally:
        made.close()


def accident(site: Site) -> None:
    """Let a second begin, so that the page's time is before all that follows."""
    time.sleep(1.01 - time.time() % 1)
    now = datetime.now(UTC).replace(microsecond=0)
    site.replaced = {
        "2024-01-15T10:30:00Z": f"{now:%FT%TZ}",
        "2024-01-15T10:00:00Z": f"{now - timedelta(minutes=30):%FT%TZ}",
    }
    time.sleep(0.01)


def wait_backed_up(site: Site) -> None:
    """Until this timeline has a verified backup."""
    node = site.cluster["n1"]
    timeline = node.must_request("GET", "/admin/cluster")["timeline"]

    def is_there(_: object) -> bool:
        backups = node.must_request("GET", "/admin/backups")["backups"]
        return any(backup["timeline"] == timeline and backup["verified"] for backup in backups)

    site.cluster.wait_for(is_there, "a backup", timeout_s=200)


@pytest.mark.timeout(600)
def test_the_page(site: Site) -> None:
    """One test, because one operator goes through the page."""
    site.repository.mkdir(parents=True)
    site.cluster.start("--bootstrap")
    site.cluster.wait_voters(3)
    site.put("berlin", 0)
    for number in range(20):
        site.put(f"k{number:02}", number)
    wait_backed_up(site)
    if site.cluster.leader().id != "n1":  # as the page prints it; a busy machine may have changed that
        site.cluster["n1"].must_admin("leader-transfer", "--to", "n1")
    site.put("berlin", 0)
    site.cluster["n1"].must_admin("archive-flush")  # so that the leader names a file
    for name in ORDER[:5]:
        site.section(name)

    before = site.rows(site.cluster)
    accident(site)
    site.cluster["n1"].must_request("DELETE", "/kv/cities/berlin")
    site.put("k08", "written since")
    site.cluster["n1"].must_admin("archive-flush")  # an operator is never as quick as the test
    site.section("Bring rows back")
    assert site.rows(site.cluster) == {**before, "k08": "written since"}
    site.section("Go back to a moment")
    assert site.rows(site.cluster) == before

    site.lose_disks("n3")
    site.section("One disk is lost")
    site.cluster.wait_serving()
    site.section("An old node comes back")
    site.cluster.wait_serving()
    site.cluster.wait_voters(3)
    site.section("Members")
    assert site.rows(site.cluster) == before

    site.lose_disks("n2", "n3")
    site.cluster.wait_for(lambda status: "if n2, n3 are lost" in status["remedy"], "n1 has noticed both")
    site.section("A majority is lost")
    assert site.rows(site.cluster) == before

    wait_backed_up(site)
    site.put("last", 1)
    site.cluster["n1"].must_admin("archive-flush")
    site.lose_disks("n1", "n2", "n3")
    for member in site.new_cluster.members:
        member.start("--bootstrap")  # as the playbook does it; they see the backups, and wait
    site.section("All nodes are lost")
    assert site.rows(site.new_cluster) == {**before, "last": 1}
    assert not site.wrong, "\n\n".join(site.wrong)


@pytest.mark.parametrize("page", [PAGE, BY_HAND])
def test_no_command_reaches_this_machine(site: Site, page: Path) -> None:
    """Bug: after some words, `-C / ` was not adapted, and a backup was unpacked into this machine's /var."""
    for typed in (one for block in blocks(page) if block.language == "console" for one in dialogue(block)):
        words = re.split(r"[\s'\"=:]+", site.adapted(typed.command, typed.machines[0]))
        paths = [word for word in words if word.startswith("/") and not word.startswith("//")]
        assert [path for path in paths if not path.startswith(f"{site.root}/")] == []


def test_every_section_with_commands_is_typed() -> None:
    assert {block.section for block in blocks(PAGE) if block.language == "console"} == set(ORDER)


def test_it_is_short() -> None:
    """At three in the morning nobody reads more."""
    assert len(PAGE.read_text().splitlines()) <= LINES_MAX
    for block in blocks(PAGE):
        if block.language == "console" and block.section != "Members":
            assert len(dialogue(block)) <= COMMANDS_MAX, block.line


@pytest.mark.parametrize("page", [PAGE, BY_HAND])
def test_what_it_names_is_there(page: Path) -> None:
    """Verbs, and headings that it links to."""
    text = page.read_text()
    assert set(re.findall(r"neumann-admin\s+([a-z-]+)", text)) - set(group.commands) == set()
    for other, anchor in re.findall(r"\]\(((?:\w+\.md)?)#([\w-]+)\)", text):
        headings = re.findall(r"^##* (.+)$", (DOCS / (other or page.name)).read_text(), re.MULTILINE)
        assert anchor in {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}
