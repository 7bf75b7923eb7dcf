"""Two clusters run on one set of machines, and the remedy lets the operator choose which one to keep.

Bug: the node with the only rows was told to join an empty cluster.

OLD is a history of CLUSTER, and FOREIGN one of the cluster OTHER. `choose` returns the decision of a starting
n1, and `leader()` is the report of a leading n2. In the simulated tests, `start_alone` turns a machine into a
"stray": it gets an empty disk, and forms a cluster of its own.
"""

import asyncio

import pytest

from neumann.errors import RefusedByState, Unauthorized
from neumann.node.discovery import diagnosis
from neumann.node.discovery.decision import Action
from neumann.node.discovery.other_cluster import choose_a_cluster
from neumann.node.discovery.quorum_loss import NodeState, steps_to_start_over
from neumann.node.discovery.remedies import remedy_without_leader
from neumann.node.discovery.states import DiskState
from neumann.node.discovery.stopped_node import remedy_elsewhere
from neumann.node.lifecycle.rejoin_offline import request_consent_offline
from neumann.node.status.verdict import verdict
from tests.node.discovery.reports import CLUSTER, FOREIGN, OLD, OTHER, choose, leader
from tests.sim.formed import LIMIT_S, formed, start_alone, write
from tests.sim.world import World
from tests.support.nodes import keys_of

MEMBER = DiskState(has_member_state=True, history=OLD, end=(1, 5))
CHOOSE_A_CLUSTER = choose_a_cluster({"n1": CLUSTER, "n2": OTHER})


def test_the_remedy_names_the_nodes_of_each_cluster():
    remedy = choose_a_cluster({"n3": CLUSTER, "n2": OTHER, "n1": CLUSTER})

    assert "on n1, n3 " in remedy
    assert "on n2 " in remedy
    assert "rejoin" not in remedy
    assert choose_a_cluster({"n1": CLUSTER, "n2": CLUSTER}) == ""


@pytest.mark.parametrize(
    "on_disk",
    [
        MEMBER._replace(sole_voter=True),
        MEMBER._replace(corruption="a corrupt segment"),
        MEMBER._replace(diverged="another digest"),
        MEMBER._replace(moved="from a:1 to b:1"),
        MEMBER._replace(unreadable="a corrupt vote"),
        MEMBER._replace(has_member_state=False),
    ],
    ids=["sole voter", "corrupt", "diverged", "moved", "unreadable vote", "no vote"],
)
def test_a_waiting_node_is_not_told_to_give_up_its_state(on_disk):
    decision = choose(on_disk, leader(history=FOREIGN))
    assert (decision.action, decision.remedy) == (Action.WAIT, CHOOSE_A_CLUSTER)


def test_a_longer_log_of_another_cluster_is_not_the_newest_state():
    other = leader(history=FOREIGN)._replace(leader="", end=(9, 99))
    peers = {node_id: f"{node_id}:1" for node_id in ("n2", "n3", "n4")}

    assert str(remedy_without_leader(MEMBER, "n1", peers, {"n2": other}, "")).endswith(CHOOSE_A_CLUSTER)


def test_a_stopped_member_is_started_before_any_node_is_emptied():
    """Starting it restores the quorum, and it may have the only copy of the newest writes."""
    peers, reports = {"n2": "n2:1", "n3": "n3:1"}, {"n2": leader(history=FOREIGN)}

    remedy = remedy_without_leader(MEMBER, "n1", peers, reports, "")
    reason, revised = diagnosis.revise("", remedy, {}, reports, OLD)
    assert (reason, str(revised)) == ("", f"start n3 at n3:1; {CHOOSE_A_CLUSTER}")

    # If there is no such member, only the choice remains.
    assert remedy_without_leader(MEMBER, "n1", {"n2": "n2:1"}, reports, "") == CHOOSE_A_CLUSTER


def test_a_member_that_refuses_the_probe_is_not_to_be_started():
    peers, reports = {"n2": "n2:1", "n3": "n3:1"}, {"n2": leader(history=FOREIGN)}
    refusal = diagnosis.of_error("n3", "n3:1", Unauthorized("not a member"), "n1=n1:1")

    advice = remedy_without_leader(MEMBER, "n1", peers, reports, "")
    assert diagnosis.revise("", advice, {"n3": refusal}, reports, OLD) == (refusal.cause, refusal.remedy)


def test_revised_steps_do_not_offer_to_join_another_cluster():
    steps = steps_to_start_over({"n1": NodeState(1, (1, 5), member=True)}, "")
    reports = {"n2": leader(history=FOREIGN)._replace(serves=True)}

    _, remedy = diagnosis.revise("", steps, {}, reports, OLD)
    assert remedy == choose_a_cluster({"this node": CLUSTER, "n2": OTHER})


def simulate(script):
    with World("other cluster") as world:
        world.loop.run(script(world))


async def problem_kinds(*machines):
    """Return the kinds of the problems that each of these leaders reports, once it has probed its peers."""
    await asyncio.sleep(4)
    return [
        [problem.step for problem in verdict(machine.node.replica, None).problems] for machine in machines
    ]


def test_both_clusters_name_the_other_one_and_the_remedy_keeps_the_rows():
    async def script(world):
        leading = await formed(world)
        await write(leading, range(1))
        stray = next(machine for machine in world.machines if machine is not leading)
        await start_alone(world, stray)
        stray.set_peers(world.machines)

        # Both leaders report the other cluster, with the same remedy.
        assert await problem_kinds(leading, stray) == [
            ["other-cluster", "contact"],
            ["other-cluster", "voters"],
        ]
        choice = choose_a_cluster({m.name: OTHER if m is stray else CLUSTER for m in world.machines})
        assert {verdict(m.node.replica, None).remedy for m in (leading, stray)} == {choice}

        # A command on the stopped stray gives that remedy too.
        await world.stop(stray)
        process = stray.power_on()  # as for an `init-cluster` that has found corruption
        assert await process.call(remedy_elsewhere(stray.env(process), stray.config)) == choice
        stray.exit()

        # The operator empties the stray, which then joins and gets the row.
        world.wipe(stray)
        stray.is_stale = stray.is_apart = False
        await world.start(stray)
        await world.until(world.is_formed, LIMIT_S, "it has joined")
        assert await problem_kinds(leading) == [[]]
        assert await stray.process.call(keys_of(stray.node)) == ["00000"]

    simulate(script)


@pytest.mark.integration
def test_a_stray_node_counts_as_down_for_rejoin():
    """Bug: its leadership let a member give up a state that the quorum needed."""

    async def request_offline_rejoin(machine):
        process = machine.power_on()
        try:
            await process.call(request_consent_offline(machine.env(process), machine.config))
        finally:
            machine.exit()

    async def script(world):
        leading = await formed(world)
        stray, member = (machine for machine in world.machines if machine is not leading)
        await start_alone(world, stray)

        with pytest.raises(RefusedByState) as refused:
            await member.process.call(member.node.rejoin())
        clusters = {m.name: OTHER if m is stray else CLUSTER for m in world.machines}
        assert refused.value.remedy == choose_a_cluster(clusters)
        await write(leading, range(1))

        # An offline rejoin is refused too, while the leader runs.
        await world.stop(member)
        with pytest.raises(RefusedByState):
            await request_offline_rejoin(member)
        await world.stop(leading)
        await request_offline_rejoin(member)  # The whole cluster is stopped, as before a restore.

    simulate(script)


@pytest.mark.parametrize("was_member", [False, True])
def test_a_peer_that_is_not_needed_may_serve_another_cluster(was_member):
    async def script(world):
        leading = await formed(world)
        if was_member:
            spare = next(machine for machine in world.machines if machine is not leading)
            await leading.process.call(leading.node.member_remove(spare.name))
        else:
            spare = world.new_machine("n4", {"n4": "n4:7878"})
            leading.set_peers([*world.machines, spare])

        await start_alone(world, spare)

        assert await problem_kinds(leading) == [[]]
        assert spare.name in leading.node.replica.reports.foreign

    simulate(script)
