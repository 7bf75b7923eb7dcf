"""An application administers its embedded cluster from Python, on whichever member it runs.

The cluster requires TLS and tokens, so a follower forwards each call with its certificate, and a client of
`connect` needs the role of the operation.
"""

import asyncio
from contextlib import ExitStack

import pytest

import neumann
import neumann.sync
from neumann.errors import Forbidden, NotFound, RefusedByState, Unavailable
from tests.support.apps import cluster_settings
from tests.support.credentials import Credentials
from tests.support.polling import wait_until
from tests.support.ports import free_ports
from tests.support.repositories import created

pytestmark = pytest.mark.integration


class ClosedCluster(ExitStack):
    """The members a, b and c. `stores` has the open ones, which the end of the `with` block closes."""

    def __init__(self, root):
        super().__init__()
        self.root = root
        self.stores = {}
        self.credentials = Credentials(root)
        self.writer_token = self.credentials.create_token("writer", "write")
        self.settings = cluster_settings(*"abc")
        self.peers = self.settings["a"]["peers"]
        for name, settings in self.settings.items():
            settings.update(self.credentials.install(name, "127.0.0.1", root), tls="require", wait_s=0)

    def start(self, names="abc", **more):
        """Open these members, and wait until the whole cluster has three voters."""
        for name in names:
            store = neumann.sync.open(self.root / name, **self.settings[name], **more)
            self.stores[name] = self.enter_context(store)
        for store in self.stores.values():
            store.ready(60)
        wait_until(lambda: voters(store) == {"a", "b", "c"}, "three voters")

    def follower(self):
        """Return the id of an open member that does not lead."""
        any_store = next(iter(self.stores.values()))
        leader = wait_until(lambda: any_store.status().leader, "there is a leader")
        return min(self.stores.keys() - {leader})

    def connect(self, token):
        ca_file = str(self.credentials.ca_file)
        return neumann.sync.connect(self.peers.values(), token=token, ca_file=ca_file)


def members(db):
    return {member.node_id for member in db.status().members}


def voters(db):
    return {member.node_id for member in db.status().members if member.role != "learner"}


def unused_address():
    (port,) = free_ports(1)
    return f"127.0.0.1:{port}"


def test_every_administrative_method_works_on_a_follower(tmp_path):
    """Bug: on a follower, `archive_stop` failed with Forbidden, as "an unknown method"."""
    with ClosedCluster(tmp_path) as cluster:
        cluster.start(protect=created(tmp_path / "backups"))
        name = cluster.follower()
        db = cluster.stores[name]
        revision = db.put("t", "k", 1)

        assert db.snapshot()["index"] >= revision
        assert db.restore_point("here")["index"] > revision
        assert db.compact().bytes_after > 0
        db.wait_protected()
        db.backup(name="mine")
        with neumann.Repository(tmp_path / "backups").open_at("mine") as past:
            assert past.get("t", "k").revision == revision

        # Only the leader's part of the operation gives this refusal.
        with pytest.raises(RefusedByState, match="is the leader and has protect"):
            db.archive_stop("unprotected")

        db.member_add("d", unused_address())
        assert members(db) == {"a", "b", "c", "d"}
        db.member_remove("d")
        assert members(db) == {"a", "b", "c"}
        with pytest.raises(NotFound):
            db.member_remove("d")

        # A client needs the role `operate`.
        with cluster.connect(cluster.writer_token) as writer:
            with pytest.raises(Forbidden):
                writer.member_add("d", unused_address())
            with pytest.raises(Forbidden):
                writer.member_remove(name)
        assert members(db) == {"a", "b", "c"}
        with cluster.connect(cluster.credentials.token) as operator:
            operator.member_add("d", unused_address())
            assert members(db) == {"a", "b", "c", "d"}
            operator.member_remove("d")
        assert members(db) == {"a", "b", "c"}


@pytest.mark.release("procedures")
def test_a_follower_ends_the_backups(tmp_path):
    with ClosedCluster(tmp_path) as cluster:
        cluster.start(protect=created(tmp_path / "backups"))
        cluster.stores["a"].put("t", "k", 1)
        cluster.stores["a"].wait_protected()
        cluster.close()
        cluster.start()
        db = cluster.stores[cluster.follower()]

        db.archive_stop("unprotected")

        assert db.put("t", "k", 2)
        with pytest.raises(RefusedByState):  # There is nothing left to end.
            db.archive_stop("unprotected")


@pytest.mark.release("procedures")
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_member_removes_itself_and_is_added_again_with_asyncio(tmp_path, role):
    async def call_on(name, method, *arguments):
        async with neumann.open(tmp_path / name, **cluster.settings[name]) as db:
            await getattr(db, method)(*arguments)

    with ClosedCluster(tmp_path) as cluster:
        cluster.start()
        leaving = cluster.follower() if role == "follower" else cluster.stores["a"].status().leader
        staying = min(cluster.peers.keys() - {leaving})
        db = cluster.stores[staying]

        asyncio.run(call_on(leaving, "member_remove", leaving))
        cluster.stores.pop(leaving).close()

        db.put("t", "k", "written without it")
        assert members(db) == cluster.peers.keys() - {leaving}

        asyncio.run(call_on(staying, "member_add", leaving, cluster.peers[leaving]))
        cluster.start(leaving)

        assert cluster.stores[leaving].get("t", "k").value == "written without it"


@pytest.mark.release("procedures")
def test_a_removal_never_costs_the_quorum_and_cannot_bring_it_back(tmp_path):
    with ClosedCluster(tmp_path) as cluster:
        cluster.start()
        db = cluster.stores["a"]

        # Without b, the voters would be a and the stopped c.
        cluster.stores.pop("c").close()
        wait_until(lambda: "contact" in {problem.step for problem in db.status().problems}, "c is missed")
        with pytest.raises(RefusedByState):
            db.member_remove("b")

        cluster.stores.pop("b").close()
        with pytest.raises(Unavailable):
            db.member_remove("b")

        cluster.start("bc")
        assert members(db) == {"a", "b", "c"}
