"""A client that connects to host names, with real threads and sockets.

test_lookup_rules.py has the rules that depend on time, and procedures/test_name_servers.py uses real DNS.
`Cluster` is the client's record of a cluster's addresses, and `Contact` finds the leader among them.
"""

import asyncio
import queue
import socket
import threading

import pytest

import neumann.sync
from neumann.client.rpc import dialer, host_name
from neumann.client.rpc.cluster import Cluster
from neumann.client.rpc.contact import Contact
from neumann.errors import Unavailable
from tests.support import cluster as processes
from tests.support.nodes import config_of, one_node
from tests.support.polling import until
from tests.support.ports import free_ports

OLD, NEW = "127.0.0.2", "127.0.0.3"


def lookup_threads():
    return [thread for thread in threading.enumerate() if thread.name == "neumann.lookup"]


@pytest.fixture
def answers(monkeypatch):
    """Each lookup of db.test waits for one list of addresses from this queue."""
    pending = queue.SimpleQueue()
    real = socket.getaddrinfo

    def getaddrinfo(host, *arguments, **options):
        ips = pending.get() if host == "db.test" else [host]
        return [entry for ip in ips for entry in real(ip, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(host_name, "_BRIEF_WAIT_S", 0.0)
    monkeypatch.setattr(dialer, "_DIAL_TIMEOUT_S", 60.0)
    yield pending

    # End the lookups that still wait.
    running = lookup_threads()
    for _ in running:
        pending.put([])
    for thread in running:
        thread.join()


async def finish_lookup(answers, *ips):
    """Let the one running lookup return these addresses."""
    assert len(lookup_threads()) == 1
    answers.put(ips)
    await until(lambda: not lookup_threads(), "the lookup has ended")


async def dial(cluster, timeout_s=240):
    """Search for the leader once, and return its IP address."""
    contact = Contact(cluster, timeout_s)
    try:
        return (await contact.link()).ip
    finally:
        contact.close()


def node_at(directory, ip, port):
    return one_node(config_of(directory / ip, "n1", {"n1": f"{ip}:{port}"}))


async def test_an_address_that_has_timed_out_is_tried_last(tmp_path, answers, clock_without_stalls):
    [port] = free_ports(1)
    cluster = Cluster([f"db.test:{port}"])
    # The old address accepts connections but never responds, and the node runs at the new one.
    with socket.create_server((OLD, port)) as mute:
        async with node_at(tmp_path, NEW, port):
            with pytest.raises(Unavailable):
                await dial(cluster, timeout_s=0.01)
            await asyncio.sleep(0.01)  # The lookup must be slow by the real clock too.
            await finish_lookup(answers, OLD, NEW)
            assert await dial(cluster, timeout_s=1) == NEW
            assert await dial(cluster, timeout_s=1) == NEW

        # The old address has received only one connection.
        mute.setblocking(False)
        mute.accept()[0].close()
        with pytest.raises(BlockingIOError):
            mute.accept()


CALLS = {
    "open": lambda db: db.__aenter__(),
    "get": lambda db: db.get("t", "k"),
    "put": lambda db: db.put("t", "k", 1),
    "status": lambda db: db.status(),
    "ready": lambda db: db.ready(0.01),
}


@pytest.mark.parametrize("call", CALLS)
async def test_sixteen_calls_share_lookups_and_their_errors_name_them(answers, clock_without_stalls, call):
    db = neumann.connect("db.test:1", timeout_s=0.1)
    errors = await asyncio.gather(*(CALLS[call](db) for _ in range(16)), return_exceptions=True)
    await db.close()

    for error in errors:
        assert error.code == "unavailable"
        assert error.detail == {"lookups": ["db.test"]}
    assert 1 <= len(lookup_threads()) <= host_name._RUNNING_MAX


async def test_an_invalid_name_is_not_reported_as_a_slow_lookup():
    with pytest.raises(Unavailable) as raised:
        await dial(Cluster(["empty..label:1"]))
    assert not raised.value.detail


@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]"])
async def test_an_ip_address_starts_no_thread(monkeypatch, host):
    [port] = free_ports(1)
    with monkeypatch.context() as patch, pytest.raises(Unavailable):
        patch.setattr(threading.Thread, "start", lambda thread: pytest.fail(f"{thread.name} was started"))
        await dial(Cluster([f"{host}:{port}"]))


@pytest.mark.release
def test_a_certificate_is_checked_against_the_name(tmp_path, monkeypatch):
    """The client dials an IP address, but must not accept another name for it."""
    real = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *rest, **how: real("127.0.0.1", *rest, **how))
    with processes.Cluster(tmp_path, ["n1"], hosts={"n1": "localhost"}, is_closed=True) as cluster:
        cluster.start("--bootstrap")
        with neumann.sync.connect(cluster.contact, timeout_s=60, **cluster.access) as db:
            db.put("t", "k", 1)
            credentials = db.transport.runner.store.transport.cluster.credentials

        same_node_by_other_name = cluster.contact.replace("localhost", "db.test")
        with pytest.raises(Unavailable):
            asyncio.run(dial(Cluster([same_node_by_other_name], credentials=credentials)))
