"""Ends all faults of a test cluster, and lets it recover."""

from __future__ import annotations

from tests.raft.harness import ELECTION_TICKS, World


def current_leaders(world: World) -> list[str]:
    return [node.name for node in world.running if node.core and node.core.role == "leader"]


def recover(world: World) -> None:
    """Calm: all nodes run and reach each other. Within a bounded time one leads and all follow."""
    world.heal()
    world.packets.clear()
    for node in world.nodes.values():
        if node.core is None:
            world.start(node.name)
    for _ in range(30):
        world.run(ELECTION_TICKS)
        leaders = current_leaders(world)
        if len(leaders) == 1 and world[leaders[0]].own_term_committed:
            break
    if not current_leaders(world):
        cores = [node.up for node in world.nodes.values()]
        floors = [core.floor for core in cores]
        reached = max((core.last.term, core.last.index) for core in cores if core.is_voter)
        assert max(floors) > reached, "no leader, and no floor that forbids one"
        return  # every disk has lost entries that may be acknowledged: a person must decide
    leader = world[current_leaders(world)[0]]
    frame = world.propose(leader.node_id)
    token = world.read(leader.node_id)
    world.run(6 * ELECTION_TICKS)
    assert frame.header.last_index <= leader.commit_index
    assert token in [t for t, _ in world.nodes[leader.node_id].reads]
    for member in leader.configuration.members:
        assert world[member.node_id].commit_index == leader.commit_index, f"{member.node_id} lags"
