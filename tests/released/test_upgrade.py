"""A cluster under load is upgraded node by node: from each earlier release to this one, and from this one
to the next.

While two releases run side by side, each of them leads in turn, and all replicas keep identical files
(`compare_disks`). The feature level says which formats a cluster may write. It rises only when all nodes
support the new level: automatically up to AUTOMATIC_LEVEL_MAX, and beyond that with `compact --upgrade`.
After that, no node can be downgraded.

Earlier releases come from the Git history. This one is a wheel built from this tree, and the next one is the
same with a higher FEATURE_LEVEL, to which it rises automatically.
"""

from __future__ import annotations

import functools
import shutil
import sys
import time
from datetime import UTC, datetime
from itertools import cycle, islice, product
from pathlib import Path

import pydantic
import pytest

import neumann.sync
from neumann.errors import RefusedByState
from neumann.format.limits import AUTOMATIC_LEVEL_MAX, FEATURE_LEVEL
from tests.procedures.disks import compare_disks
from tests.procedures.writer import Writer, scan
from tests.support.cluster import Cluster, Member, must
from tests.support.environment import download_settings
from tests.support.releases import (
    RELEASED,
    ROOT,
    VERSION_PATTERN,
    Release,
    change,
    check_out,
    metric,
    version_of,
)

BUILT = {"90.0": FEATURE_LEVEL, "91.0": FEATURE_LEVEL + 1}
"""The feature levels of this release and the next one, by the made-up versions that /metrics shows."""
THIS, NEXT = BUILT
WRITERS = 3
*EARLIER, LAST = RELEASED
UPGRADES = [
    *(pytest.param(version, THIS, marks=pytest.mark.release("upgrades")) for version in EARLIER),
    (LAST, THIS),
    pytest.param(THIS, NEXT, marks=pytest.mark.release("upgrades")),
]

pytestmark = pytest.mark.integration


def build(root: Path, version: str) -> Release:
    """Build a wheel of this tree as that version, and install it below `root`."""
    level = BUILT[version]
    source = root / "source"
    release = Release(version, level, root / "installed")

    shutil.copytree(ROOT / "neumann", source / "neumann", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    change(source / "neumann/__init__.py", VERSION_PATTERN, f'__version__ = "{release.version}"')
    change(source / "neumann/format/limits.py", r"(?m)^FEATURE_LEVEL = \d+$", f"FEATURE_LEVEL = {level}")
    if version == NEXT:
        change(source / "neumann/format/limits.py", r"(?m)(?<=^AUTOMATIC_LEVEL_MAX = )\d+$", str(level))

    must(
        [sys.executable, "-m", "build", "--wheel", "--outdir", root, source],
        download_settings(),
        timeout_s=600,
    )
    (wheel,) = root.glob("*.whl")
    assert release.version in wheel.name
    must([sys.executable, "-m", "pip", "install", "--no-deps", "--target", release.directory, wheel])
    return release


@pytest.fixture(scope="module")
def release_of(tmp_path_factory):
    """A function that returns the release with a version, and installs each only once."""

    @functools.cache
    def install(version):
        return (check_out if version in RELEASED else build)(tmp_path_factory.mktemp("release"), version)

    return install


def level_of(member: Member) -> int:
    """Return the feature level in the member's newest marker."""
    return int(metric(member, r"neumann_feature_level (\d+)\.0"))


def add_and_delete_rows(member: Member) -> None:
    """Leave enough tombstones to trigger a merge at level 3, and take snapshots that would install it."""
    rows = [{"table": "jobs", "key": str(number)} for number in range(2000)]
    for ops in ([{"put": {**row, "value": 1}} for row in rows], [{"delete": row} for row in rows]):
        member.must_request("POST", "/kv", {"ops": ops})
        member.must_request("POST", "/admin/snapshot")
    member.must_request("POST", "/admin/snapshot")


def restart(cluster: Cluster, member: Member, release: Release) -> None:
    """Restart one member with this release, and wait until the cluster serves."""
    member.stop()
    member.start("--bootstrap", launcher=release.launcher)
    cluster.wait_serving()
    assert version_of(member) == release.version


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("old", "new"), UPGRADES)
def test_upgrade_node_by_node_under_load(tmp_path, release_of, old, new):
    with Cluster(tmp_path, sections={"snapshot": {"interval_entries": 60}}) as cluster:
        cluster.start("--bootstrap", launcher=release_of(old).launcher)
        cluster.wait_voters(3)

        upgrade(cluster, release_of(old), release_of(new))
        if release_of(old).level == release_of(new).level:
            upgrade(cluster, release_of(new), release_of(old))  # The same steps lead back.
        else:
            assert_downgrade_is_refused(cluster, release_of(old), release_of(new))


def test_an_older_node_refuses_find_and_still_runs_transactions(tmp_path, release_of):
    with Cluster(tmp_path) as cluster:
        cluster.start("--bootstrap", launcher=release_of("0.4.0").launcher)
        cluster.wait_voters(3)
        with neumann.sync.connect(cluster.leader().address) as db:
            db.transact(lambda tx: tx.get("t", "a") or tx.put("t", "a", {"n": 1}))
            with pytest.raises(RefusedByState):
                list(db.find("t", {"n": 1}))
            with pytest.raises(RefusedByState):
                db.count("t")
            assert db.get("t", "a").value == {"n": 1}


def test_find_works_beside_a_leader_of_release_0_5(tmp_path, release_of):
    class User(pydantic.BaseModel):
        team: int
        joined: datetime = datetime(2026, 1, 2, tzinfo=UTC)

    def find_and_put(db, runs, tx):
        runs.append([tx.get("t", key) for key in "ab"])
        users = tx.table("users", User)
        found_keys = [row.key for row in users.find({"team": 7})]
        if len(runs) == 1:  # Cause a conflict, so that the transaction runs again, on a pinned view.
            db.increment("t", "a")
        else:
            users.put("new", User(team=1))
        return found_keys

    with Cluster(tmp_path) as cluster:
        cluster.start("--bootstrap", launcher=release_of("0.5.0").launcher)
        cluster.wait_voters(3)
        leader = cluster.leader()
        with neumann.sync.connect(leader.address, timeout_s=60) as db:
            teams = {"a": 7, "b": "7", "c": 8}
            db.batch([neumann.Put("users", key, {"team": team}) for key, team in teams.items()])

            # The old node compares stored values: "7" is not 7, and no row has the default of `joined`.
            users = db.table("users", User)
            assert users.count({"team": 7}) == 1
            assert list(users.find(order_by="joined", stop=datetime(2027, 1, 1))) == []

            # Numbers sort before text, and nothing follows the last row.
            page = users.find(order_by="team")
            rows = list(page)
            assert [row.key for row in rows] == ["a", "c", "b"]
            assert list(users.find(order_by="team", after=page.cursor)) == []
            assert list(users.find(order_by="team", after=rows[-1])) == []

            assert db.transact(functools.partial(find_and_put, db, [])) == ["a"]


def test_http_pages_of_find_alternate_between_release_0_5_and_this_one(tmp_path, release_of):
    """Each release accepts the other's cursors: two nodes with the same rows serve the pages in turn."""
    keys = ["a", "a\1", "aa", "b", "é"]
    with Cluster(tmp_path / "old", ids=["n1"]) as old, Cluster(tmp_path / "new", ids=["n1"]) as new:
        old.start("--bootstrap", launcher=release_of("0.5.0").launcher)
        new.start("--bootstrap")
        for cluster in (old, new):
            with neumann.sync.connect(cluster.contact, timeout_s=60) as db:
                db.batch([neumann.Put("t", key, {"paid": True, "at": 1}) for key in keys])

        for query in ({}, {"where": {"paid": True}}, {"where": {"paid": True}, "order_by": "at"}):
            for reverse, clusters in product((False, True), ((old, new), (new, old))):
                found_keys = []
                body = {**query, "reverse": reverse, "limit": 1}
                for cluster in islice(cycle(clusters), len(keys)):
                    page = cluster["n1"].must_request("POST", "/find/t", body)
                    found_keys += [row["key"] for row in page["rows"]]
                    body["cursor"] = page["cursor"]
                assert found_keys == sorted(keys, reverse=reverse)


def upgrade(cluster: Cluster, old: Release, new: Release) -> None:
    """Move every node from `old` to `new` under load, and assert that no acknowledged write is lost."""
    rises_on_request = new.version == THIS and old.level < new.level
    writers = [Writer(f"{new.version}-w{number}", cluster.members) for number in range(WRITERS)]
    for writer in writers:
        writer.start()

    last = cluster.leader()
    assert version_of(last) == old.version
    with neumann.sync.connect(last.address) as db, pytest.raises(RefusedByState):
        db.wait_protected()  # an earlier release does not know it, and nothing protects this cluster
    first, second = (member for member in cluster.members if member is not last)

    # One follower is upgraded, and an old node leads.
    restart(cluster, first, new)
    run_side_by_side(cluster, first, old.level)

    # Both are upgraded. The last old node is restarted until a new node leads.
    restart(cluster, second, new)
    while cluster.leader() is last:
        restart(cluster, last, old)
    run_side_by_side(cluster, last, old.level)

    # The level can rise only once the last node is upgraded too.
    if rises_on_request:
        refused = first.admin("compact", "--upgrade")
        assert refused.code == RefusedByState.exit_code, refused
    restart(cluster, last, new)
    if rises_on_request:
        request_the_new_level(cluster, old, new)
    cluster.wait_for(lambda _: {level_of(node) for node in cluster.members} == {new.level}, "the new level")
    add_and_delete_rows(first)

    # Every member has each acknowledged row, with the acknowledged revision.
    for writer in writers:
        writer.ending.set()
        writer.join()
    acknowledged = {key: index for writer in writers for key, index in writer.acknowledged.items()}
    assert len(acknowledged) > 100
    for member in cluster.members:
        revisions = {row["key"]: row["revision"] for row in scan(member, "load")}
        assert acknowledged.items() <= revisions.items()
    compare_disks(cluster)


def request_the_new_level(cluster: Cluster, old: Release, new: Release) -> None:
    """Raise the level with `compact --upgrade`.

    Until then, a node can return to any release that supports the automatic level.
    """
    member = cluster.leader()
    run_side_by_side(cluster, member, AUTOMATIC_LEVEL_MAX)
    if old.level == AUTOMATIC_LEVEL_MAX:
        restart(cluster, member, old)
        compare_disks(cluster)
        restart(cluster, member, new)
    member.must_admin("compact", "--upgrade")


def run_side_by_side(cluster: Cluster, follower: Member, level: int) -> None:
    """Write through this member, and assert that the disks are identical and all nodes are at `level`.

    In a mixed cluster, a follower of the other release forwards the writes, and `level` is the lower one.
    """
    add_and_delete_rows(follower)
    compare_disks(cluster)
    assert {level_of(node) for node in cluster.members} == {level}


def assert_downgrade_is_refused(cluster: Cluster, old: Release, new: Release) -> None:
    """Assert that the earlier release refuses a member's newer files, and leaves them as they are."""
    member = next(node for node in cluster.members if node is not cluster.leader())
    member.stop()
    files_before = sorted(path.name for path in (member.data / "store").iterdir())

    member.start("--bootstrap", launcher=old.launcher)
    refusal = f"feature level {new.level}; this release knows levels up to {old.level}"
    deadline = time.monotonic() + 30
    while refusal not in member.log.read_text():
        assert time.monotonic() < deadline, member.log.read_text()
        time.sleep(0.1)
    assert not member.serves()
    member.stop()
    assert sorted(path.name for path in (member.data / "store").iterdir()) == files_before

    # The new release continues with them.
    member.start("--bootstrap", launcher=new.launcher)
    cluster.wait_serving()
    compare_disks(cluster)
