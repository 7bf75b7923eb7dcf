"""A contact releases its resources: the socket of a cancelled connection, and its event loop once closed."""

import asyncio
import gc
import os
import weakref

import pytest
import uvloop

from neumann.client.rpc.cluster import Cluster
from neumann.client.rpc.contact import Contact
from neumann.client.rpc.urgent import UrgentContact
from neumann.env import local
from neumann.errors import Unavailable


@pytest.mark.parametrize("loop_iterations", [1, 2, 3, 4])
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_cancelled_connection_closes_its_descriptor_once(tmp_path, monkeypatch, run, loop_iterations):
    """If the socket still had the closed descriptor, its finalizer would close the next file to get it."""
    data_dir = str(tmp_path)
    os.mkdir(local.run_directory(data_dir))

    async def connect_and_cancel(node_end):
        connecting = asyncio.create_task(Contact(Cluster([local.SCHEME + data_dir]), 60).link())
        for _ in range(loop_iterations):
            await asyncio.sleep(0)
        connecting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await connecting

        # Read until the client has closed its end.
        async with asyncio.timeout(30):
            while await asyncio.get_running_loop().sock_recv(node_end, 4096):
                pass

    with local.listen(data_dir, local.RPC) as listening:
        client_end = local.connect(data_dir)
        monkeypatch.setattr(local, "connect", lambda _: client_end)
        node_end, _ = listening.accept()
        with node_end:
            node_end.setblocking(False)
            run(connect_and_cancel(node_end))

    # The socket object no longer has a descriptor.
    assert client_end.detach() == -1


@pytest.mark.parametrize("contact_class", [Contact, UrgentContact])
def test_a_closed_contact_frees_its_event_loop_without_a_garbage_collection(tmp_path, contact_class):
    """Bug: a contact and its dialer formed a reference cycle, which kept the loop of each `asyncio.run`."""

    async def open_and_close():
        contact_class(Cluster([local.SCHEME + str(tmp_path)]), 60).close()
        return weakref.ref(asyncio.get_running_loop())

    gc.disable()
    try:
        loop_reference = asyncio.run(open_and_close())

        assert loop_reference() is None
    finally:
        gc.enable()


async def test_a_closed_contact_dials_no_node(tmp_path):
    data_dir = str(tmp_path)
    os.mkdir(local.run_directory(data_dir))
    contact = Contact(Cluster([local.SCHEME + data_dir]), 60)
    contact.close()

    with local.listen(data_dir, local.RPC) as listening:
        with pytest.raises(Unavailable):
            await contact.link()

        listening.setblocking(False)
        with pytest.raises(BlockingIOError):  # No connection is waiting.
            listening.accept()
