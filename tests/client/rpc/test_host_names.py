"""A client whose lookups end when the test lets them. procedures/test_name_servers.py uses real DNS."""

import asyncio
import queue
import socket
import threading

import pytest

import neumann.sync
from neumann.client.rpc import contact as contact_module
from neumann.client.rpc import host_name
from neumann.client.rpc.contact import Cluster, Contact
from neumann.errors import Unavailable, WrongHistory
from tests.support import cluster as processes
from tests.support.nodes import config_of, one_node
from tests.support.polling import until
from tests.support.ports import free_ports

OLD, NEW = "127.0.0.2", "127.0.0.3"


def lookups():
    return [thread for thread in threading.enumerate() if thread.name == "neumann.lookup"]


@pytest.fixture
def answers(monkeypatch):
    """Each lookup of db.test waits for one list of addresses from this queue."""
    pending, real = queue.SimpleQueue(), socket.getaddrinfo

    def getaddrinfo(host, *arguments, **options):
        ips = pending.get() if host == "db.test" else [host]
        return [entry for ip in ips for entry in real(ip, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(host_name, "_PROMPT_S", 0.0)
    monkeypatch.setattr(contact_module, "_DIAL_TIMEOUT_S", 60.0)
    yield pending
    running = lookups()
    for _ in running:
        pending.put([])
    for thread in running:
        thread.join()


async def finish_lookup(answers, *ips):
    assert len(lookups()) == 1
    answers.put(ips)
    await until(lambda: not lookups(), "the lookup has ended")


async def dial(cluster, timeout_s=240):
    """Search for the leader once, and return its IP address."""
    contact = Contact(cluster, timeout_s)
    try:
        return (await contact.link()).ip
    finally:
        contact.close()


def node_at(directory, ip, port):
    return one_node(config_of(directory / ip, "n1", {"n1": f"{ip}:{port}"}))


@pytest.mark.parametrize("has_moved", [True, False])
async def test_another_cluster_is_reported_only_after_a_new_answer(tmp_path, answers, has_moved):
    [port] = free_ports(1)
    async with node_at(tmp_path, NEW, port) as own:
        cluster = Cluster([f"db.test:{port}"], own.replica.identity.cluster_id)
        answers.put([OLD])
        for _ in range(2):  # The second dial leaves a lookup running, whose answer will be out of date.
            with pytest.raises(Unavailable):
                await dial(cluster)
        async with node_at(tmp_path, OLD, port):
            for ip in (OLD, NEW if has_moved else OLD):
                with pytest.raises(Unavailable):
                    await dial(cluster)
                await finish_lookup(answers, ip)
            if has_moved:
                assert await dial(cluster) == NEW
            else:
                with pytest.raises(WrongHistory):
                    await dial(cluster)
                with pytest.raises(Unavailable):  # The operator may have corrected the name since then.
                    await dial(cluster)
                await finish_lookup(answers, NEW)
                assert await dial(cluster) == NEW


@pytest.mark.parametrize("knows_cluster", [True, False])
async def test_only_a_client_that_knows_its_cluster_dials_an_old_answer(answers, monkeypatch, knows_cluster):
    name = host_name.HostName("db.test")
    await name.resolve(0, knows_cluster=knows_cluster)
    await finish_lookup(answers, OLD)
    monkeypatch.setattr(host_name, "_UNCHECKED_AGE_MAX_S", 0.0)
    assert (await name.resolve(0, knows_cluster=knows_cluster)).ips == ([OLD] if knows_cluster else [])


async def test_a_new_client_does_not_join_the_cluster_that_took_over_an_address(tmp_path, answers):
    [port] = free_ports(1)
    cluster = Cluster([f"db.test:{port}"])
    answers.put([OLD])
    with pytest.raises(Unavailable):
        await dial(cluster)
    async with node_at(tmp_path, OLD, port):
        with pytest.raises(Unavailable):
            await dial(cluster, 1)
    assert cluster.cluster_id is None


async def test_a_new_client_does_not_wait_for_a_second_slow_lookup(answers):
    name = host_name.HostName("db.test")
    await name.resolve(0, knows_cluster=False)
    await finish_lookup(answers, OLD)
    async with asyncio.timeout(30):
        assert (await name.resolve(60, knows_cluster=False)).ips == [OLD]


@pytest.mark.parametrize(("wait_s", "ips"), [(0, [OLD]), (3600, [])], ids=["slow", "prompt"])
async def test_a_new_client_keeps_only_a_slow_lookup_of_a_cancelled_call(answers, wait_s, ips):
    """A new lookup can replace a prompt one, whose address may belong to another cluster by now."""
    name = host_name.HostName("db.test")
    call = asyncio.create_task(name.resolve(wait_s, knows_cluster=False))
    await asyncio.sleep(0)
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    await finish_lookup(answers, OLD)
    assert (await name.resolve(0, knows_cluster=False)).ips == ips


async def test_one_slow_lookup_starts_those_of_all_other_names(tmp_path, answers):
    [port] = free_ports(1)
    cluster = Cluster([f"db.test:{port}", f"{NEW}:{port}", "db.test:1", "db.test:2"])
    async with node_at(tmp_path, NEW, port):
        contact = Contact(cluster, 240)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(host_name.Lookup, "age_s", 3600.0)  # Each lookup is overdue as soon as it starts.
            link = await contact.link()
        contact.close()
    assert link.address == f"{NEW}:{port}" and len(lookups()) == 3


async def test_an_address_that_has_timed_out_is_tried_last(tmp_path, answers, clock_without_stalls):
    [port] = free_ports(1)
    cluster = Cluster([f"db.test:{port}"])
    with socket.create_server((OLD, port)) as mute:
        async with node_at(tmp_path, NEW, port):
            with pytest.raises(Unavailable):
                await dial(cluster, 0.01)
            await asyncio.sleep(0.01)  # The lookup must be slow by the real clock too.
            await finish_lookup(answers, OLD, NEW)
            assert [await dial(cluster, 1), await dial(cluster, 1)] == [NEW, NEW]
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
async def test_sixteen_calls_share_one_lookup_and_their_errors_name_it(answers, clock_without_stalls, call):
    db = neumann.connect("db.test:1", timeout_s=0.1)
    errors = await asyncio.gather(*(CALLS[call](db) for _ in range(16)), return_exceptions=True)
    await db.close()
    assert [(error.code, error.detail) for error in errors] == [
        ("unavailable", {"lookups": ["db.test"]})
    ] * 16
    assert len(lookups()) == 1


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
        with pytest.raises(Unavailable):
            asyncio.run(
                dial(Cluster([cluster.contact.replace("localhost", "db.test")], credentials=credentials))
            )
