"""A node warns about addresses in its configuration at which a node probably cannot be reached.

Bug: after a forgotten `listen`, the only remedy was to start nodes that were running.
"""

import asyncio
from dataclasses import replace

import pytest

from neumann.config import NodeConfig, split_address
from neumann.env.interfaces import Locality
from neumann.env.locality import locate
from neumann.node.change_log import ChangeLog
from neumann.node.discovery.address_check import AddressCheck, address_problems
from tests.support.cli import run_admin
from tests.support.nodes import config_of, configs_of, one_node, start
from tests.support.polling import until

# A stand-in for name resolution. "debian" is a host name that resolves to loopback, and "later" does not
# resolve yet.
HOSTS = {
    "127.0.0.1": Locality.LOOPBACK,
    "debian": Locality.LOOPBACK,
    "0.0.0.0": Locality.THIS_MACHINE,
    "here": Locality.THIS_MACHINE,
    "there": Locality.OTHER_MACHINE,
    "later": Locality.UNKNOWN,
}


async def locate_in_hosts(address):
    return HOSTS[split_address(address)[0]]


@pytest.mark.parametrize(
    ("listen", "n1_address", "n2_address", "unreachable"),
    [
        pytest.param("127.0.0.1:7878", "here:7878", "there:7878", ["n1"], id="listens on loopback"),
        pytest.param(
            "127.0.0.1:7878", "here:7878", "later:7878", ["n1"], id="listens on loopback, peer unresolved"
        ),
        pytest.param("debian:7878", "debian:7878", "there:7878", ["n1"], id="host name is loopback"),
        pytest.param("0.0.0.0:7878", "127.0.0.1:7878", "there:7878", ["n1"], id="advertises loopback"),
        pytest.param("here:7878", "here:9090", "there:9090", ["n1", "n2"], id="both have another port"),
        pytest.param("here:7878", "here:7878", "there:9090", ["n2"], id="the peer has another port"),
        pytest.param("0.0.0.0:7878", "debian:7878", "there:7878", [], id="listens everywhere"),
        pytest.param("0.0.0.0:7878", "later:7878", "later:7879", [], id="nothing resolves"),
        pytest.param("debian:7878", "debian:7878", "debian:7879", [], id="one machine, by name"),
        pytest.param("127.0.0.1:7878", "127.0.0.1:7878", "here:7879", [], id="one machine, by address"),
        pytest.param("here:9090", "here:9090", "there:9090", [], id="another port everywhere"),
    ],
)
async def test_which_addresses_get_a_warning(listen, n1_address, n2_address, unreachable):
    node = NodeConfig("n1", listen=listen, peers={"n1": n1_address, "n2": n2_address})
    assert [node_id for node_id, _ in await address_problems(node, locate_in_hosts)] == unreachable


@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.1.1", "localhost", "[::1]"])
async def test_the_forms_of_loopback(host):
    assert await locate(f"{host}:7878") is Locality.LOOPBACK


async def test_a_name_that_resolves_later_is_checked_again_and_logged_once(monkeypatch, caplog):
    check = AddressCheck()
    node = NodeConfig("n1", peers={"n2": "later:7878"})
    await check.update(node, locate_in_hosts)
    assert not check.problems()

    monkeypatch.setitem(HOSTS, "later", Locality.OTHER_MACHINE)
    for _ in range(2):
        await check.update(node, locate_in_hosts)
    assert len(check.problems()) == len(caplog.records) == 1

    await check.update(replace(node, peers={}), locate_in_hosts)
    assert not check.problems()


def test_config_check_warns_and_passes(tmp_path, monkeypatch):
    config = tmp_path / "config.toml"
    config.write_text('[node]\nid = "n1"\npeers = ["n1=192.0.2.1:7878", "n2=192.0.2.2:7878"]')

    result = run_admin(("config-check", config), {}, monkeypatch)
    assert result.code == 0
    assert "[node] listen" in result.err


async def test_a_waiting_node_names_the_mistake_until_a_probe_arrives(tmp_path):
    # The mistake: the node advertises its HTTP port instead of its RPC port.
    config = configs_of(tmp_path, 3)[0]
    http_address = config.node.admin_listen
    misconfigured = replace(config.node, advertise=http_address, peers=config.node.others)
    running = await start(replace(config, node=misconfigured))
    node = running.node
    change_log = asyncio.create_task(ChangeLog(node.host).run())

    try:
        [problem] = await until(node.host.formation.addresses.problems)
        assert (await node.admin.run("status"))["remedy"].startswith(problem.remedy)

        # A peer's probe ("who") proves that the node can be reached.
        await node.call("who", ())
        assert problem.remedy not in (await node.admin.run("status"))["remedy"]
    finally:
        change_log.cancel()
        await running.stop()


async def test_a_leader_names_the_mistake_only_if_it_is_degraded_anyway(tmp_path):
    config = config_of(tmp_path)
    http_address = config.node.admin_listen
    async with one_node(config) as node:
        await node.member_add("n2", http_address, learner=True)

        async def problem_kinds_with(peers):
            node.take_config(replace(config, node=replace(config.node, peers=peers)))
            await node.host.formation.addresses.update(node.config.node, locate)
            return [problem["step"] for problem in (await node.admin.run("status"))["problems"]]

        assert await problem_kinds_with({"n2": http_address}) == []
        # The missing voter n3 degrades the status, which then also names the wrong port of n2.
        assert await problem_kinds_with({"n2": http_address, "n3": "127.0.0.1:2"}) == ["listen", "voters"]
