"""Today's code continues a cluster with a replaced member, as each release from 0.9.0 to 0.16.0 stored it.

In each archive, `n1/` to `n4/` are data directories, and n4 has replaced n3. All nodes stopped cleanly, so
each has recorded its last commit. The replacement and the newest rows are only in the log, after the backup
"before". `repo/` and its copy `offsite/` record retention limits above the defaults.
"""

import json
from pathlib import Path

import pytest

import neumann.sync
from neumann.errors import InUse
from tests.released.data import fixed_addresses
from tests.released.stores import rows
from tests.support.cli import admin
from tests.support.cluster import BIN, Cluster, must
from tests.support.polling import wait_until
from tests.support.ports import RESERVED_PORTS
from tests.support.tiers import in_release

__all__ = ["admin"]

pytestmark = pytest.mark.integration

HOSTS = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(RESERVED_PORTS, 1)}
"""The addresses are part of the stored data."""
OLD_MEMBERS = ("n1", "n2", "n3")
MEMBERS = ("n1", "n2", "n4")
LIMITS = {"keep_full_days": 180, "keep_snapshot_days": 14, "keep_weekly_days": 3650, "keep_min": 3}

# The table `settings` in the backup "before", and at the end of the log.
BEFORE = {f"s{n:02}": {"on": False, "limit": n, "share": 1.0} for n in range(20)}
AFTER = {key: value | {"on": True} for key, value in BEFORE.items() if key >= "s05"} | {"ü ☃": None}


@pytest.fixture(params=[f"replaced-v4.{number}.tar.gz" for number in range(1, 9)])
def stored(request, tmp_path):
    """The directory of one release's unpacked archive."""
    root = tmp_path / "stored"
    root.mkdir()
    must(["tar", "-xzf", Path(__file__).with_name(request.param), "--no-same-owner", "-C", root])
    return root


@pytest.fixture
def cluster(integration, stored, tmp_path):
    """All four nodes with their stored data, not yet started."""
    with fixed_addresses(), Cluster(tmp_path, ids=list(HOSTS), hosts=HOSTS) as cluster:
        for member in cluster.members:
            (stored / member.id).replace(member.data)
        yield cluster


def configure(member, peers, stored):
    sections = {
        "wal": {"archive_timeout": "5m"},
        "snapshot": {"keep_hourly_ratio_max": 0.5},
        "backup": {"protect": str(stored / "repo"), **LIMITS},
    }
    member.write_config({peer: HOSTS[peer] for peer in peers}, sections)


def start(member, peers, stored):
    configure(member, peers, stored)
    member.start()
    member.wait_live()


def as_json(settings):
    """Encode rows for a comparison that, unlike ==, distinguishes 1, 1.0 and True."""
    return json.dumps(settings, sort_keys=True)


def wait_for_rows(member, expected):
    """Wait until the member's own copy of the table, read without a leader, has these rows."""

    def local_rows():
        response = member.request("GET", "/kv/settings?stale=true")
        return {row["key"]: row["value"] for row in response.body["rows"]} if response.status == 200 else {}

    wait_until(lambda: as_json(local_rows()) == as_json(expected), f"{member.id} has all rows")


def has_current_voters(status):
    is_voter = {
        member["node_id"]: member["role"] in ("leader", "voter") for member in status.get("members", ())
    }
    return is_voter == dict.fromkeys(MEMBERS, True)


def check_repository(admin, path, latest):
    """Assert that the repository has LIMITS, restores BEFORE and the rows `latest`, and verifies."""
    planned = admin("expire", "--repo", path, "--format", "json")
    assert planned.code == 0, planned
    limits = planned.json["limits"]
    assert {key: limits[key]["value"] for key in LIMITS} == LIMITS

    repository = neumann.Repository(path)
    for target, expected in (("before", BEFORE), ("latest", latest)):
        with repository.open_at(target) as past:
            assert as_json(rows(past, "settings")) == as_json(expected)
    report = repository.verify("restore")
    assert report.ok, report.problems


@pytest.mark.parametrize("name", ["repo", "offsite"])
def test_a_repository_keeps_its_limits_and_restores(admin, stored, name):
    check_repository(admin, stored / name, AFTER)


@pytest.mark.parametrize("node_id", [*in_release("upgrades", ["n1", "n2"]), "n4"])
def test_a_node_without_a_leader_serves_stale_reads_up_to_its_last_commit(cluster, stored, node_id):
    start(cluster[node_id], MEMBERS, stored)
    wait_for_rows(cluster[node_id], AFTER)
    assert cluster[node_id].stop() == 0


@pytest.mark.release("upgrades")
def test_the_cluster_continues_with_the_new_member_and_without_the_old_one(admin, cluster, stored, tmp_path):
    n1, n2, n3, n4 = cluster.members
    for member in (n2, n4):  # They are a quorum only if n4 votes.
        start(member, MEMBERS, stored)
    with neumann.sync.connect(n4.address, timeout_s=60, **n4.access) as db:
        db.put("settings", "later", 1)

    # With an empty disk and no peers, n1 knows of the running members only from the archive.
    disk = n1.data.rename(tmp_path / "disk")
    configure(n1, ["n1"], stored)
    refused = n1.admin("restore", "--until-name", "before")
    assert refused.code == InUse.exit_code, refused.err
    n1.data.rename(tmp_path / "empty-disk")
    disk.rename(n1.data)

    for member in (n1, n3):  # An outdated `peers` neither locks out n4 nor admits n3.
        start(member, OLD_MEMBERS, stored)
    wait_for_rows(n1, AFTER | {"later": 1})
    n4.must_admin("archive-flush")
    wait_until(lambda: has_current_voters(n1.status()), f"the members are the voters {MEMBERS}")

    # All nodes stop cleanly, and leave intact files.
    for member in cluster.members:
        member.process.send_stop()
    assert [member.stop() for member in cluster.members] == [0] * 4
    for member in (n1, n2, n4):
        must([BIN / "neumann-admin", "verify-checksums", "--data-dir", member.data])
    check_repository(admin, stored / "repo", AFTER | {"later": 1})
