"""`rejoin` on a stopped node asks the members that its disk records, not only those in the setting `peers`.

In a rejoin a node gives up its state, which needs the consent of a running cluster's leader.

Bug: with an outdated `peers`, it took a running cluster for a stopped one, and gave up a state without
consent.
"""

import asyncio
import shutil
from dataclasses import replace

import pytest

from neumann.errors import RefusedByState
from neumann.format.names import TEMPORARY
from neumann.format.peer_list import peers_line
from neumann.node.lifecycle.rejoin_offline import request_consent_offline
from neumann.runtime import real_env
from tests.support.cluster import BIN, run
from tests.support.nodes import cluster, leads, suspend_election_timeouts
from tests.support.polling import until

pytestmark = pytest.mark.integration


async def test_the_leader_is_asked_although_peers_lacks_it(tmp_path):
    async with cluster(tmp_path) as running:
        suspend_election_timeouts(running)
        leader = next(member.node.replica for member in running if leads(member.node))
        leaving = next(member for member in running if not leads(member.node))
        config = leaving.node.config
        raft = leaving.node.replica.raft

        # Stop a follower that knows all members.
        await until(lambda: raft.durable_index >= leader.raft.configuration_index, "it has the membership")
        running.remove(leaving)
        await leaving.stop()
        await until(lambda: leader.raft.commit_index == leader.raft.last.index, "the log is committed")
        await until(
            lambda: all(leader.membership.has_all(member.node.config.node.id) for member in running),
            "the others have caught up, so the leader can consent",
        )
        assert leader.raft.progress[config.node.id].incarnation is not None, "the leader counts on it"

        # Request consent with an empty `peers`. The note names the members that were asked.
        env = real_env()
        try:
            (note,) = await request_consent_offline(env, replace(config, node=replace(config.node, peers={})))
        finally:
            await env.net.close()
        assert peers_line(config.node.peers) in note
        assert leader.raft.progress[config.node.id].incarnation is None, "the leader no longer counts on it"


async def rejoin_exit_code(data_dir):
    command = [BIN / "neumann-admin", "rejoin", "--data-dir", data_dir, "--yes"]
    return (await asyncio.to_thread(run, command)).code


@pytest.mark.costly("data loss")
async def test_without_a_configuration_only_a_spare_voter_leaves(tmp_path):
    """Bug: the command knew no peers, and set two of three voters aside."""
    async with cluster(tmp_path) as running:
        suspend_election_timeouts(running)
        leader = next(member.node.replica for member in running if leads(member.node))
        members = leader.raft.configuration.members
        spare, needed = (member for member in running if not leads(member.node))
        spare_dir, needed_dir = (member.node.config.node.data_dir for member in (spare, needed))
        await until(
            lambda: all(
                member.node.replica.raft.durable_index == leader.raft.last.index for member in running
            )
        )

        # A copy of a running member's directory is refused.
        # The node's threads may rename or delete these files during the copy.
        transient = shutil.ignore_patterns(f"*{TEMPORARY}", "scratch", "snapshots")
        copy = shutil.copytree(spare_dir, tmp_path / "copy", ignore=transient)
        assert await rejoin_exit_code(copy) == RefusedByState.exit_code

        # One of three voters may leave.
        running.remove(spare)
        await spare.stop()
        assert await rejoin_exit_code(spare_dir) == 0
        assert leader.raft.configuration.members == members

        # A second one may not, even if its store is gone.
        running.remove(needed)
        await needed.stop()
        assert await rejoin_exit_code(needed_dir) == RefusedByState.exit_code
        shutil.rmtree(f"{needed_dir}/store")
        assert await rejoin_exit_code(needed_dir) == RefusedByState.exit_code


async def test_a_directory_without_its_identity_needs_a_configuration(tmp_path):
    """Bug: the command acted as n1, the default name, and so never asked that member."""
    async with cluster(tmp_path) as running:
        await until(
            lambda: all(len(member.node.replica.raft.configuration.voters) == 3 for member in running)
        )

    (tmp_path / "n3/raft/identity").unlink()
    assert await rejoin_exit_code(tmp_path / "n3") == RefusedByState.exit_code
