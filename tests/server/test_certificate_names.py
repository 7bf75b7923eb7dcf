"""Every kind of connection accepts the same spellings of a host name in a certificate.

Each `as_*` function verifies the node's certificate in the way of one part of the product, and raises if the
name does not match.
"""

import asyncio
import socket
import ssl
from contextlib import closing, nullcontext
from dataclasses import replace

import pytest
import uvloop

from neumann.cli.certificates import create_certificates
from neumann.cli.http_client import Endpoint
from neumann.client.rpc.cluster import Cluster
from neumann.client.rpc.contact import Contact
from neumann.config import split_address
from neumann.env.blocking_connection import BlockingConnection
from neumann.env.net import PatientNet
from neumann.env.tls import Credentials, check_fit_for_peers, tls_of
from neumann.errors import BadInput, ConfigError, Unavailable
from neumann.server.running import running
from tests.server.authority import Authority
from tests.support.polling import until

TIMEOUT_S = 60
GREETING = Cluster([]).greeting()


def advertising(config, host, security):
    """Return the configuration of a node that tells others to reach it at `host`."""
    _, port = split_address(config.node.listen)
    return replace(config, security=security, node=replace(config.node, advertise=f"{host}:{port}"))


async def as_client(config, tls):
    cluster = Cluster([config.node.advertise], credentials=Credentials(context=tls.now.client))
    with closing(Contact(cluster, TIMEOUT_S)) as contact:
        await contact.link()


async def as_sync_client(config, tls):
    def greet():
        connection = BlockingConnection(config.node.advertise, "127.0.0.1", tls.now.client, TIMEOUT_S)
        connection.call("hello", GREETING, float("inf"))

    await asyncio.to_thread(greet)


async def as_peer(config, tls):
    net = PatientNet(tls)
    try:
        await net.call(config.node.advertise, "hello", list(GREETING), TIMEOUT_S)
    finally:
        await net.close()


async def as_admin_command(config, tls):
    host, _ = split_address(config.node.advertise)
    _, port = split_address(config.node.admin_listen)
    endpoint = Endpoint(f"https://{host}:{port}", context=tls.now.client, timeout_s=TIMEOUT_S)
    await asyncio.to_thread(endpoint.get, "/health")


async def as_config_check(config, tls):
    check_fit_for_peers(tls.now, config)


@pytest.mark.integration
@pytest.mark.parametrize(
    "new_loop", [asyncio.SelectorEventLoop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)
@pytest.mark.parametrize(
    ("certified_name", "is_accepted"),
    [
        ("db.shop.test", True),
        ("db.shop.test.", True),
        ("*.shop.test", True),
        ("other.shop.test", False),
        ("other.shop.test.", False),
    ],
)
def test_a_name_with_a_final_dot(tmp_path, node_config, monkeypatch, new_loop, certified_name, is_accepted):
    """Bug: only a certificate with the dot was accepted."""
    # Every name resolves to this machine.
    real_getaddrinfo = socket.getaddrinfo
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda _, *rest, **how: real_getaddrinfo("127.0.0.1", *rest, **how)
    )

    # The certificate names `certified_name`, and callers connect to "db.shop.test." with a final dot.
    authority = Authority(tmp_path)
    authority.issue("root")
    authority.issue("n1", "root", host=certified_name)
    security = authority.security()
    dotted = advertising(node_config, "db.shop.test.", security)
    refusals = (Unavailable, ConfigError, ssl.SSLCertVerificationError)

    async def connect_in_every_way():
        async with running(replace(node_config, security=security), bootstrap=True) as server:
            await until(lambda: server.node.host.serving()[0], "the node serves")
            for connect in (as_client, as_sync_client, as_peer, as_admin_command, as_config_check):
                tls = tls_of(security)
                with nullcontext() if is_accepted else pytest.raises(refusals, match="mismatch"):
                    await connect(dotted, tls)
                    assert tls.failures() == []
            assert server.reload.access.tls.failures() == []

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(connect_in_every_way())


@pytest.mark.parametrize("host", ["shop_db_1", "_db.shop_net", "db-0.db.shop.svc.cluster.local."])
def test_cert_create_takes_a_name_that_a_node_may_advertise(tmp_path, node_config, host):
    create_certificates(str(tmp_path), [f"n1={host}"])

    security = Authority(tmp_path).security(trusted="ca")
    for spelling in (host, host.removesuffix(".")):
        check_fit_for_peers(tls_of(security).now, advertising(node_config, spelling, security))


@pytest.mark.parametrize("host", [".", "db..", "db.:7878", "bücher"])
def test_cert_create_refuses_an_invalid_name(tmp_path, host):
    with pytest.raises(BadInput):
        create_certificates(str(tmp_path / "keys"), [f"n1={host}"])
    assert not (tmp_path / "keys").exists()
