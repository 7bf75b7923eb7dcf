"""What a node logs in an outage, and what it advises when a peer gives no report."""

import asyncio
import logging
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace

import pytest

from neumann.config import BackupConfig, SecurityConfig
from neumann.format.status import Problem
from neumann.node import change_log
from neumann.node.discovery import diagnosis
from neumann.node.discovery.quorum_loss import Advice, NodeState, recovery_steps
from neumann.node.discovery.states import PeerReport
from neumann.node.status import verdict as status_verdict
from neumann.server.running import running
from tests.server.authority import Authority
from tests.support.nodes import cluster, config_of, configs_of, leads, start
from tests.support.polling import until


@pytest.fixture(autouse=True)
def quickly(monkeypatch, caplog):
    monkeypatch.setattr(change_log, "_SAMPLE_S", 0.02)
    monkeypatch.setattr(change_log, "_PROBE_S", 0.02)
    caplog.set_level(logging.INFO, change_log.__name__)


def logged(caplog, *words):
    lines = [record.getMessage() for record in caplog.records if record.name == change_log.__name__]
    return [line for line in lines if all(word in line for word in words)]


def serving(config):
    return running(replace(config, node=replace(config.node, admin_listen="")), bootstrap=True)


def with_peers(config, peers):
    return replace(config, node=replace(config.node, peers=peers))


@asynccontextmanager
async def logging_changes(node):
    task = asyncio.create_task(change_log.ChangeLog(node.host).run())
    try:
        yield
    finally:
        task.cancel()


@pytest.mark.integration
async def test_a_follower_logs_an_outage_and_its_end(tmp_path, caplog):
    async with cluster(tmp_path) as nodes:
        await until(lambda: any(leads(one.node) for one in nodes), "a leader")
        nodes.sort(key=lambda one: leads(one.node))
        second, third = (one.node.config for one in nodes[1:])
        async with logging_changes(nodes[0].node):
            await until(lambda: logged(caplog, "new leader"), "the leader is logged")
            await nodes.pop(1).stop()
            await until(lambda: logged(caplog, f"peer {second.node.id}"), "the other follower is missed")
            await nodes.pop().stop()
            await until(lambda: logged(caplog, "quorum lost"), "the outage is logged")
            await until(lambda: logged(caplog, "DOWN", second.node.listen, third.node.listen), "a remedy")
            assert len(logged(caplog, f"peer {second.node.id}")) == 1
            caplog.clear()
            nodes.append(await start(second))
            await until(lambda: logged(caplog, f"peer {second.node.id}", "again"), "its return is logged")
            await until(lambda: logged(caplog, "quorum reached"), "the end is logged")


@pytest.mark.integration
async def test_a_leader_rarely_probes_the_members_that_it_hears(tmp_path, caplog, monkeypatch):
    async with cluster(tmp_path) as nodes:
        await until(lambda: any(leads(one.node) for one in nodes), "a leader")
        nodes.sort(key=lambda one: not leads(one.node))
        formation, rounds = nodes[0].node.host.formation, []
        probe_each = formation.probe_each
        monkeypatch.setattr(formation, "probe_each", lambda peers: rounds.append(peers) or probe_each(peers))
        async with logging_changes(nodes[0].node):
            await until(lambda: len(rounds) >= 60, "it has run for a while")
            assert 1 < sum(map(bool, rounds)) < len(rounds) / 2
            stopped = nodes.pop()
            await stopped.stop()
            await until(lambda: logged(caplog, f"peer {stopped.node.config.node.id}"), "it is missed")


async def test_a_verdict_is_logged_once_for_each_change(tmp_path, caplog):
    async with serving(config_of(tmp_path)) as server:
        await until(lambda: logged(caplog, "SAFE"), "it is safe")
        await server.node.pause_writes()
        await until(lambda: logged(caplog, "DEGRADED", "resume-writes"), "the remedy is logged")
        await server.node.resume_writes()
        await until(lambda: len(logged(caplog, "SAFE")) == 2, "it is safe again")
    assert len(logged(caplog, "DEGRADED")) == 1


@pytest.mark.parametrize(
    ("step", "own_authority", "peer_trusts"),
    [("refused", "root", "root"), ("handshake", "other", "root"), ("handshake", "root", "other")],
    ids=["not-a-member", "own-certificate-rejected", "peer-certificate-rejected"],
)
async def test_no_restore_is_advised_beside_a_running_peer(
    tmp_path, caplog, step, own_authority, peer_trusts
):
    pki = Authority(tmp_path)
    pki.issue("root")
    pki.issue("other")
    pki.issue("n1", peer_trusts)
    pki.issue("n2", own_authority)
    (tmp_path / "both.pem").write_text(
        (tmp_path / "root.pem").read_text() + (tmp_path / "other.pem").read_text()
    )
    first, second = configs_of(tmp_path, 2)
    first = replace(with_peers(first, {}), security=pki.security("n1", peer_trusts))
    security = pki.security("n2", "both" if own_authority == "other" else "root")
    second = replace(second, security=security, backup=BackupConfig(repo=str(tmp_path)))
    async with serving(first), serving(second) as server:
        await expect(server.node, caplog, step)


async def test_a_node_without_tls_is_told_of_the_handshake(tmp_path, caplog):
    pki = Authority(tmp_path)
    pki.issue("root")
    pki.issue("n1", "root")
    first, second = configs_of(tmp_path, 2)
    first = replace(with_peers(first, {}), security=pki.security())
    second = replace(second, security=SecurityConfig(), backup=BackupConfig(repo=str(tmp_path)))
    async with serving(first), serving(second) as server:
        await expect(server.node, caplog, "handshake")


async def expect(node, caplog, step):
    def problem():
        return node.host.formation.unreachable.get("n1")

    await until(lambda: problem() and problem().step == step and logged(caplog, problem().cause), step)
    await until(lambda: node.serving()[2] == problem().remedy, "the remedy is that of the problem")
    assert "restore" not in node.serving()[2]
    assert problem().cause in node.serving()[1]


async def test_an_unknown_name_differs_from_a_stopped_peer(tmp_path):
    config = configs_of(tmp_path, 2)[0]
    peers = {**config.node.peers, "n3": f"{'x' * 64}.invalid:1"}  # too long for a query to be sent
    async with serving(with_peers(config, peers)) as server:
        await until(lambda: ".invalid" in server.node.serving()[1], "the name is reported")
        steps = {peer: problem.step for peer, problem in server.node.host.formation.unreachable.items()}
        assert steps == {"n2": diagnosis.SILENT, "n3": diagnosis.UNRESOLVED}


def test_no_restore_is_advised_beside_a_serving_peer():
    steps = recovery_steps({"n1": NodeState(), "n2": NodeState()}, {"n3": "h:1"}, "/repo")
    silent = {"n3": Problem(diagnosis.SILENT, "", "")}
    assert "restore" in str(steps)
    assert diagnosis.revise("why", steps, silent, {"n2": PeerReport("n2")}, None) == ("why", steps)
    reports = {"n2": PeerReport("n2", leader="n3", serves=True)}
    assert "restore" not in str(diagnosis.revise("why", steps, silent, reports, None)[1])


@pytest.mark.parametrize("starts_over", [True, False])
def test_the_guard_does_not_depend_on_the_wording(starts_over):
    advice = Advice(("any words",), starts_over=starts_over)
    running = {"n2": Problem(diagnosis.BUSY, "n2 is busy", "wait")}
    _, remedy = diagnosis.revise("", advice, running, {}, None)
    assert str(remedy) == ("wait" if starts_over else "any words")


async def test_every_empty_node_names_the_restore(tmp_path, caplog):
    repo = tmp_path / "repo"
    (repo / "wal").mkdir(parents=True)
    (repo / "wal" / "00000001-51d0c3a29f5b7e11.history").write_bytes(b"x")
    backup = BackupConfig(repo=str(repo), protect=str(repo))
    async with AsyncExitStack() as stack:
        configs = [replace(config, backup=backup) for config in configs_of(tmp_path, 3)]
        nodes = [(await stack.enter_async_context(serving(config))).node for config in configs]
        await until(lambda: nodes[0].host.decision.has_backups, "n1 finds the backups")
        remedy = nodes[0].serving()[2]
        await until(lambda: all(node.serving()[2] == remedy for node in nodes), "all have its remedy")
        await until(lambda: len(logged(caplog, f"remedy: {remedy}")) == 3, "all have logged it")


@pytest.mark.integration
async def test_a_silent_member_outside_peers_may_be_retired(tmp_path):
    async with cluster(tmp_path) as nodes:
        await until(lambda: any(leads(one.node) for one in nodes), "a leader")
        nodes.sort(key=lambda one: not leads(one.node))
        gone = nodes.pop()
        await gone.stop()
        name = gone.node.config.node.id

        def remedies():
            verdicts = [status_verdict.verdict(one.node.replica, None) for one in nodes]
            return [p.remedy for verdict in verdicts for p in verdict.problems if p.step == "contact"]

        await until(remedies, "it is missed")
        assert "member-remove" not in remedies()[0]
        for one in nodes:
            peers = {peer: address for peer, address in one.node.config.node.peers.items() if peer != name}
            one.node.take_config(with_peers(one.node.config, peers))
        await until(lambda: any(f"member-remove {name}" in remedy for remedy in remedies()), "the remedy")
