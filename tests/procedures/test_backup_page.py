"""Runs the commands of backup-and-restore.md and second-site.md, on three nodes and a fourth.

A `Site` simulates the page's machines. `site.section` runs the commands of one section, and collects output
that differs from the page in `site.problems`.
"""

import tomllib

import pytest

from tests.support.cluster import Cluster
from tests.support.pages import DOCS, blocks
from tests.support.repositories import created
from tests.support.site import Site

pytestmark = pytest.mark.release("procedures")

PAGE = DOCS / "guides/backup-and-restore.md"
SECOND_SITE_PAGE = DOCS / "guides/second-site.md"
EMBEDDED_SECTION = "Create a repository"  # tests/embedded/test_backup_guide.py runs it.


def only_block(language):
    [block] = [block for block in blocks(PAGE) if block.language == language]
    return block.text


def wait_protected(cluster):
    def is_protected(status):
        return status["verdict"] == "SAFE" and (status["protection"] or {}).get("last_verification")

    cluster.wait_for(is_protected, "a verified backup", timeout_s=200)


def test_the_commands(tmp_path):
    config = tomllib.loads(only_block("toml").replace("/mnt/backup", f"{tmp_path}/backup/backups/neumann"))
    site = Site(tmp_path, PAGE, config)
    site.new_cluster = Cluster(tmp_path, ["m1"])  # the staging machine
    sections = [
        (page, block.section)
        for page in (PAGE, SECOND_SITE_PAGE)
        for block in blocks(page)
        if block.language == "console" and block.section != EMBEDDED_SECTION
    ]
    try:
        created(site.repository)
        site.cluster.start("--bootstrap")
        site.put("berlin", 1)
        site.put("rome", 1)  # The page shows a count of several rows.

        # Run each section once, in the order of the pages.
        for page, section in dict.fromkeys(sections):
            wait_protected(site.cluster)
            if section == "Restore":
                site.put("berlin", 2)
                site.cluster["n1"].must_request("POST", "/admin/archive/flush")  # The dry run shows it.
            site.section(section, page)

        # Both clusters end with the rows from before the second write to berlin.
        for cluster in (site.cluster, site.new_cluster):
            cluster.wait_serving()
            rows = cluster.members[0].must_request("GET", "/kv/cities")["rows"]
            assert [row["value"] for row in rows] == [1, 1]
        assert not site.problems, "\n".join(site.problems)
    finally:
        site.close()
