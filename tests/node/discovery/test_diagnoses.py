"""What a node logs in an outage, and what it advises when a peer does not reply to its probes.

`ChangeLog` is the task that logs changes of leader, quorum and verdict. A node records why a peer is
unreachable as a `Problem`, whose `step` is its kind. `diagnosis.revise` corrects the node's advice by these
problems: it must not advise starting over, as from a restore, while a peer may still be running.

The nodes are real. `node.serving()` returns (whether the node serves, the reason if it does not, the remedy).
"""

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
from neumann.remedy import attributed
from neumann.server.running import running
from tests.server.authority import Authority
from tests.support.nodes import cluster, config_of, configs_of, leads, start
from tests.support.polling import until


@pytest.fixture(autouse=True)
def log_changes_quickly(monkeypatch, caplog):
    monkeypatch.setattr(change_log, "_SAMPLE_S", 0.02)
    monkeypatch.setattr(change_log, "_PROBE_S", 0.02)
    caplog.set_level(logging.INFO, change_log.__name__)


def logged(caplog, *words):
    """Return the lines of the change log that contain all these words."""
    lines = [record.getMessage() for record in caplog.records if record.name == change_log.__name__]
    return [line for line in lines if all(word in line for word in words)]


def server_for(config):
    """Return a context manager that runs a complete server, without its HTTP port."""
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
        await until(lambda: any(leads(member.node) for member in nodes), "a leader")
        nodes.sort(key=lambda member: leads(member.node))  # The leader is last.
        follower_config, leader_config = (member.node.config for member in nodes[1:])
        async with logging_changes(nodes[0].node):
            await until(lambda: logged(caplog, "new leader"), "the leader is logged")

            # The other follower stops, and then the leader.
            await nodes.pop(1).stop()
            await until(
                lambda: logged(caplog, f"peer {follower_config.node.id}"), "the other follower is missed"
            )
            await nodes.pop().stop()
            await until(lambda: logged(caplog, "quorum lost"), "the outage is logged")
            await until(
                lambda: logged(caplog, "DOWN", follower_config.node.listen, leader_config.node.listen),
                "a remedy",
            )
            assert len(logged(caplog, f"peer {follower_config.node.id}")) == 1

            # The other follower returns, which restores the quorum.
            caplog.clear()
            nodes.append(await start(follower_config))
            await until(
                lambda: logged(caplog, f"peer {follower_config.node.id}", "again"), "its return is logged"
            )
            await until(lambda: logged(caplog, "quorum reached"), "the end is logged")


@pytest.mark.integration
async def test_a_leader_rarely_probes_the_members_that_it_hears(tmp_path, caplog, monkeypatch):
    async with cluster(tmp_path) as nodes:
        await until(lambda: any(leads(member.node) for member in nodes), "a leader")
        nodes.sort(key=lambda member: not leads(member.node))
        formation = nodes[0].node.host.formation  # of the leader
        probe_each = formation.probe_each
        rounds = []

        def record_probed_peers(peers):
            rounds.append(peers)
            return probe_each(peers)

        monkeypatch.setattr(formation, "probe_each", record_probed_peers)
        async with logging_changes(nodes[0].node):
            await until(lambda: len(rounds) >= 60, "it has run for a while")
            rounds_with_probes = sum(map(bool, rounds))
            assert 1 < rounds_with_probes < len(rounds) / 2

            # It still notices a member that stops.
            stopped = nodes.pop()
            await stopped.stop()
            await until(lambda: logged(caplog, f"peer {stopped.node.config.node.id}"), "it is missed")


async def test_a_verdict_is_logged_once_for_each_change(tmp_path, caplog):
    async with server_for(config_of(tmp_path)) as server:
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
    # There are two certificate authorities, "root" and "other". n1 has and trusts that of `peer_trusts`.
    pki = Authority(tmp_path)
    pki.issue("root")
    pki.issue("other")
    pki.issue("n1", peer_trusts)
    pki.issue("n2", own_authority)
    (tmp_path / "both.pem").write_text(
        (tmp_path / "root.pem").read_text() + (tmp_path / "other.pem").read_text()
    )

    # n1 runs alone. n2 is empty, lists n1, and has a repository from which it could advise a restore.
    first, second = configs_of(tmp_path, 2)
    first = replace(with_peers(first, {}), security=pki.security("n1", peer_trusts))
    security = pki.security("n2", "both" if own_authority == "other" else "root")
    second = replace(second, security=security, backup=BackupConfig(repo=str(tmp_path)))

    async with server_for(first), server_for(second) as server:
        await assert_diagnosis_of_n1(server.node, caplog, step)


async def test_a_node_without_tls_is_told_of_the_handshake(tmp_path, caplog):
    pki = Authority(tmp_path)
    pki.issue("root")
    pki.issue("n1", "root")
    first, second = configs_of(tmp_path, 2)
    first = replace(with_peers(first, {}), security=pki.security())
    second = replace(second, security=SecurityConfig(), backup=BackupConfig(repo=str(tmp_path)))

    async with server_for(first), server_for(second) as server:
        await assert_diagnosis_of_n1(server.node, caplog, "handshake")


async def assert_diagnosis_of_n1(node, caplog, step):
    """Wait until the node logs a problem of kind `step` for n1, and check that it advises no restore."""

    def problem():
        return node.host.formation.unreachable.get("n1")

    await until(lambda: problem() and problem().step == step and logged(caplog, problem().cause), step)
    await until(lambda: node.serving()[2] == problem().remedy, "the remedy is that of the problem")
    assert "restore" not in node.serving()[2]
    assert problem().cause in node.serving()[1]


async def test_an_unknown_name_differs_from_a_stopped_peer(tmp_path):
    config = configs_of(tmp_path, 2)[0]
    peers = {**config.node.peers, "n3": f"{'x' * 64}.invalid:1"}  # too long for a query to be sent

    async with server_for(with_peers(config, peers)) as server:
        await until(lambda: ".invalid" in server.node.serving()[1], "the name is reported")
        steps = {peer: problem.step for peer, problem in server.node.host.formation.unreachable.items()}
        assert steps == {"n2": diagnosis.SILENT, "n3": diagnosis.UNRESOLVED}


def test_no_restore_is_advised_beside_a_serving_peer():
    steps = recovery_steps({"n1": NodeState(), "n2": NodeState()}, {"n3": "h:1"}, "/repo")
    n3_is_silent = {"n3": Problem(diagnosis.SILENT, cause="", remedy="")}
    assert "restore" in str(steps)

    # Beside an empty n2 the advice stays.
    assert diagnosis.revise("why", steps, n3_is_silent, {"n2": PeerReport("n2")}, None) == ("why", steps)

    # It changes if n2 serves under the leader n3.
    reports = {"n2": PeerReport("n2", leader="n3", serves=True)}
    _, revised = diagnosis.revise("why", steps, n3_is_silent, reports, None)
    assert "restore" not in str(revised)


@pytest.mark.parametrize("starts_over", [True, False])
def test_the_guard_does_not_depend_on_the_wording(starts_over):
    """Beside a running peer, the flag `starts_over` alone decides whether the advice is replaced."""
    advice = Advice(("any words",), starts_over=starts_over)
    busy_peer = {"n2": Problem(diagnosis.BUSY, "n2 is busy", "wait")}
    _, remedy = diagnosis.revise("", advice, busy_peer, {}, None)
    assert str(remedy) == ("wait" if starts_over else "any words")


async def test_every_empty_node_names_the_restore(tmp_path, caplog):
    # A history file makes the repository look as if it had backups.
    repo = tmp_path / "repo"
    (repo / "wal").mkdir(parents=True)
    (repo / "wal" / "00000001-51d0c3a29f5b7e11.history").write_bytes(b"x")
    backup = BackupConfig(repo=str(repo), protect=str(repo))
    async with AsyncExitStack() as stack:
        configs = [replace(config, backup=backup) for config in configs_of(tmp_path, 3)]
        nodes = [(await stack.enter_async_context(server_for(config))).node for config in configs]
        await until(lambda: nodes[0].host.decision.has_backups, "n1 finds the backups")

        remedy = nodes[0].serving()[2]
        relayed = attributed(remedy, "n1")
        await until(lambda: all(node.serving()[2] == relayed for node in nodes[1:]), "the others relay it")
        await until(lambda: len(logged(caplog, f"remedy: {remedy}")) == 1, "n1 has logged it")
        await until(lambda: len(logged(caplog, f"remedy: {relayed}")) == 2, "the others have logged it")


@pytest.mark.integration
async def test_a_silent_member_outside_peers_may_be_retired(tmp_path):
    async with cluster(tmp_path) as nodes:
        await until(lambda: any(leads(member.node) for member in nodes), "a leader")
        nodes.sort(key=lambda member: not leads(member.node))
        gone = nodes.pop()
        await gone.stop()
        name = gone.node.config.node.id

        def remedies():
            verdicts = [status_verdict.verdict(member.node.replica, None) for member in nodes]
            return [p.remedy for verdict in verdicts for p in verdict.problems if p.step == "contact"]

        await until(remedies, "it is missed")
        assert "member-remove" not in remedies()[0]

        # Once the member is no longer in `peers`, the remedy offers to remove it.
        for member in nodes:
            peers = {peer: address for peer, address in member.node.config.node.peers.items() if peer != name}
            member.node.take_config(with_peers(member.node.config, peers))
        await until(lambda: any(f"member-remove {name}" in remedy for remedy in remedies()), "the remedy")


async def test_a_first_start_that_waits_for_its_peers_logs_no_restore(tmp_path, caplog):
    """Bug: the first node of every new cluster logged a warning that recommended a restore."""
    first, *_ = configs_of(tmp_path, 3)

    async with server_for(first):
        await until(lambda: logged(caplog, "DOWN", "start n2"), "the wait is logged")

    assert not logged(caplog, "lost")
