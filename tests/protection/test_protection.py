"""One line of configuration protects a cluster. `python -m tests.protection` destroys it more often."""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
import time
from pathlib import Path
from random import Random

import pytest

from tests.procedures.cluster import Cluster, Member
from tests.protection.losses import Disasters, environment, is_protected, place

REPLAY = ("wal-replay", "--until", "latest", "--yes")


def protect(member: Member, directory: Path) -> None:
    """Add the one line to its configuration, and let the running node read it."""
    text = member.config.read_text().partition("[backup]")[0]
    member.config.write_text(f'{text}[backup]\nprotect = "{directory}"\n')
    member.must_admin("reload")


def verified(member: Member) -> set[str]:
    """The timelines with a verified backup."""
    listed = member.must_request("GET", "/admin/backups")["backups"]
    return {backup["timeline"] for backup in listed if backup["verified"]}


def test_a_running_node_is_protected_by_a_reload_and_archives_its_tail_before_it_stops(
    tmp_path: Path,
) -> None:
    """The place can't be used at first. The node says so, goes on, and archives once it can be."""
    backups = tmp_path / "backups"
    backups.write_text("in the way")
    with Cluster(tmp_path / "cluster", ids=["n1"]) as cluster:
        cluster.start("--bootstrap")
        node = cluster["n1"]
        node.must_request("PUT", "/kv/t/before", 1)
        protect(node, backups)
        cluster.wait_for(lambda status: status["archive"]["last_error"], "a failure of the archive")
        backups.unlink()
        cluster.wait_for(is_protected, "protection")
        cluster.wait_for(lambda status: status["archive"]["protect"]["last_verified"], "a verified backup")
        assert node.must_admin("cluster-status", "--wait", "30").startswith("SAFE")
        [backup] = node.must_request("GET", "/admin/backups")["backups"]
        assert backup["complete"] and backup["verified"]
        for number in range(200):
            node.must_request("PUT", f"/kv/t/{number}", number)
        assert node.stop() == 0
        assert "archiving works again" in node.log.read_text()
        shutil.rmtree(node.data)
        node.data.mkdir()
        restored = node.must_admin(*REPLAY)
        assert "201 rows" in restored
        # Bug: the next backup was a day away. If the archive lacked the end of the old timeline, as after the
        # loss of a majority, nothing that was written since could be restored.
        cluster.start("--bootstrap")
        cluster.wait_for(lambda _: len(verified(node)) == 2, "a backup of the new timeline")


def test_a_backup_of_the_future_leads_to_one_more(tmp_path):
    """Bug: after a clock had been ahead, the leader made one backup after the other until that time came."""
    ahead = (
        "import time; now = time.time_ns; time.time_ns = lambda: now() + 86_400 * 10**9;"
        "from neumann.cli.server import main; main()"
    )
    with Cluster(tmp_path / "c", ids=["n1"], sections={"backup": {"protect": f"{tmp_path}/b"}}) as cluster:
        node = cluster["n1"]
        cluster.start("--bootstrap", launcher=(sys.executable, "-c", ahead))
        cluster.wait_for(lambda _: " expire: " in node.log.read_text(), "the first backup")
        node.stop()
        begun_s = time.monotonic()
        cluster.start()
        cluster.wait_for(lambda _: node.log.read_text().count(" expire: ") > 1, "the second backup")
        time.sleep(1.5 * (time.monotonic() - begun_s))  # on this machine, that is time for a third one
        assert node.log.read_text().count(" expire: ") == 2


@pytest.mark.parametrize("kind", ["store", pytest.param("host", marks=pytest.mark.slow)])
def test_all_disks_are_lost(kind: str, tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        target, environ = stack.enter_context(place(kind, tmp_path / "there"))
        stack.enter_context(environment(environ))
        sections = {"backup": {"protect": target}}
        cluster = stack.enter_context(Cluster(tmp_path / "cluster", sections=sections))
        cluster.start("--bootstrap")
        loss = Disasters(cluster).strike(Random(os.urandom(8)), (0.5, 2.0))
        assert loss.acknowledged > 0 and loss.lost_s < 5.0, "a second, on a machine that is not busy"
