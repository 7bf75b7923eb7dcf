"""Today's clients and commands at a node of the last release, and the reverse."""

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import make_dataclass
from datetime import UTC, datetime

import pytest

import neumann.sync
from neumann.errors import BadInput
from tests.support.cli import run_admin
from tests.support.cluster import ONE_LEADER, Cluster
from tests.support.polling import wait_until
from tests.support.releases import LAST, check_out, copy_this, run_in

pytestmark = pytest.mark.integration


def test_a_client_works_before_and_after_the_upgrade_of_its_node(tmp_path, tmp_path_factory, monkeypatch):
    old = check_out(tmp_path_factory.mktemp("old"), LAST)
    file = tmp_path / "rows.csv"
    file.write_text("key,value\na,1\nb,2\n")

    with Cluster(tmp_path, ["n1"], is_closed=False) as cluster:
        (member,) = cluster.members
        member.start("--bootstrap", launcher=old.launcher)
        cluster.wait_serving()

        environ = {"NEUMANN_ADMIN": member.admin_url}
        assert run_admin(("import", file, "--table", "t"), environ, monkeypatch).code == 0
        with neumann.sync.connect(member.address) as db:
            assert [row.value for row in db.get_many("t", ["a", "b"])] == [1, 2]

            # The same client works once the node is upgraded.
            member.stop()
            member.start()
            cluster.wait_serving()
            assert [row.value for row in db.get_many("t", ["a", "b"])] == [1, 2]

        # So does a client that is not upgraded yet.
        script = (
            f"import neumann.sync\nwith neumann.sync.connect({member.address!r}) as db:\n"
            "    print([row.value for row in db.get_many('t', ['a', 'b'])], db.query('SELECT 3').rows)"
        )
        assert run_in(old, script).strip() == "[1, 2] [(3,)]"


@pytest.mark.release("upgrades")
def test_the_record_of_a_model_serves_writers_readers_and_nodes_of_both_releases(tmp_path, tmp_path_factory):
    old = check_out(tmp_path_factory.mktemp("old"), LAST)
    Order = make_dataclass("Order", [("at", datetime), ("state", str, "new")])
    counting = "SELECT COUNT(*) FROM orders WHERE {} = 'new'"

    with Cluster(tmp_path, ["n1"], is_closed=False) as cluster:
        (member,) = cluster.members
        member.start("--bootstrap", launcher=old.launcher)
        cluster.wait_serving()

        # The old node reads today's record, and can name a row for today's refusal.
        with neumann.sync.connect(member.address) as db, neumann.sync.connect(member.address) as reader:
            db.put("orders", "plain", {"at": "2027-06-01T00:00:00"})
            db.table("orders", Order).put("typed", Order(datetime(2027, 1, 1, tzinfo=UTC), "paid"))
            assert list(reader.query(counting.format("COALESCE(state, 'new')"))) == [(1,)]
            with pytest.raises(BadInput) as refused:
                list(db.table("orders", Order).find(order_by="at"))
            assert refused.value.detail["key"] == "plain"

        # At today's node, an old script records its own default, which reaches no other reader.
        member.stop()
        member.start()
        cluster.wait_serving()
        script = f"""
import dataclasses, neumann.sync
Cancelled = dataclasses.make_dataclass("Cancelled", [("state", str, "cancelled")])
with neumann.sync.connect({member.address!r}) as db, neumann.sync.connect({member.address!r}) as reader:
    db.table("orders", Cancelled).put("script", Cancelled())
    columns, rows, index = reader.query("SELECT state FROM orders ORDER BY key")
    print(rows)
"""
        assert run_in(old, script).strip() == "[(None,), ('cancelled',), ('paid',)]"
        with neumann.sync.connect(member.address) as reader, pytest.raises(BadInput, match="COALESCE"):
            reader.query(counting.format("state"))


# Runs on either release. It prints how many of its turns overlapped with that of another holder.
CONTENDER = """
import time, neumann.sync
overlaps = 0
with neumann.sync.connect({address!r}, **{access!r}) as db:
    db.put("started", {name!r}, True)
    while db.count("started") < 2:
        time.sleep(0.01)
    for _ in range(20):
        with db.lock("job", ttl=600):
            db.put("t", "inside", {name!r})
            time.sleep(0.005)
            overlaps += db.get("t", "inside").value != {name!r}
print(overlaps)
"""


@pytest.mark.release("upgrades")
@pytest.mark.parametrize("is_closed", [False, True], ids=["open", "with tokens"])
@pytest.mark.parametrize("nodes", ["old", "new", "old leader"])
def test_holders_of_both_releases_exclude_each_other(tmp_path, tmp_path_factory, nodes, is_closed):
    releases = {
        "old": check_out(tmp_path_factory.mktemp("old"), LAST),
        "new": copy_this(tmp_path_factory.mktemp("new")),
    }
    with Cluster(tmp_path, sections=ONE_LEADER, is_closed=is_closed) as cluster:
        for member in cluster.members:
            is_old = nodes == "old" or (nodes == "old leader" and member.id == "n1")
            member.start("--bootstrap", launcher=releases["old" if is_old else "new"].launcher)
        cluster.wait_voters(3)
        cluster.wait_serving()

        # The clients connect to n2. They stay there when n1 takes over, so n2 forwards their requests.
        transfer_leadership(cluster, "n2")
        with (
            neumann.sync.connect(cluster["n2"].address, **cluster.access) as db,
            ThreadPoolExecutor() as pool,
        ):
            db.index()
            transfer_leadership(cluster, "n1")

            # A standby of this release writes nothing, and takes over.
            db.put("locks", "boss", "another holder")
            index_before = db.index()
            standby = pool.submit(db.lead, "boss", lambda held: held.number)
            time.sleep(2)
            assert db.index() == index_before
            released_at = db.delete("locks", "boss")
            assert standby.result(60) > released_at

            scripts = [
                CONTENDER.format(address=cluster.contact, access=cluster.access, name=name)
                for name in releases
            ]
            assert [int(overlaps) for overlaps in pool.map(run_in, releases.values(), scripts)] == [0, 0]


def transfer_leadership(cluster, node_id):
    if cluster.leader().id != node_id:
        assert cluster.leader().admin("leader-transfer", "--to", node_id).code == 0
    wait_until(lambda: cluster.leader().id == node_id, f"{node_id} leads")


@pytest.mark.release("upgrades")
def test_the_rows_of_a_killed_waiter_of_the_last_release_block_nobody_and_expire(tmp_path, tmp_path_factory):
    old = check_out(tmp_path_factory.mktemp("old"), LAST)
    script = f"""
import os, threading, time, neumann.sync
db = neumann.sync.open({str(tmp_path)!r})
db.put("locks", "job", "another holder")
threading.Thread(target=lambda: db.lock("job", ttl=5).__enter__()).start()
while "neumann_lock_queue" not in db.tables():
    time.sleep(0.01)
os._exit(0)
"""
    run_in(old, script)

    with neumann.sync.open(tmp_path) as db:
        db.delete("locks", "job")
        with db.lock("job", wait_s=0):
            pass
        wait_until(lambda: not db.tables(), "the waiter's rows have expired")
