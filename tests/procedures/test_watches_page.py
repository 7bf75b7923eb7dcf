"""The guide's recipe for a copy of a table does what the guide says, on a simulated cluster."""

import asyncio
from dataclasses import dataclass

import pytest

from tests.campaigns.transactions.client import SimClient
from tests.sim.keeping import form
from tests.sim.world import World
from tests.support.pages import DOCS, blocks

pytestmark = pytest.mark.integration

TIMEOUT_S = 1.0
LIMIT_S = 20.0


@dataclass
class Route:
    backend: str


def new_table_copy():
    page = DOCS / "guides/watches-and-locks.md"
    (recipe,) = [block.text for block in blocks(page) if block.section == "Keep a copy of a table"]
    names = {"__name__": __name__}
    exec(recipe, names)
    return names["TableCopy"]()


def test_the_copy_outlasts_outages_and_a_row_that_does_not_fit():
    world = World("a copy of a table")

    async def outage():
        for machine in world.machines[1:]:
            world.crash(machine)
        await asyncio.sleep(4 * TIMEOUT_S)

    async def recovery():
        for machine in world.machines[1:]:
            await world.start(machine)
        await world.until(world.is_converged, LIMIT_S, "the cluster serves again")

    async def script():
        await form(world)
        world.calm()
        db = SimClient(world, "router", TIMEOUT_S)
        routes = db.table("routes", Route)
        copy = new_table_copy()

        # It starts during an outage, and is loaded after it, although the table is empty.
        await outage()
        following = asyncio.create_task(copy.follow(db, routes))
        await asyncio.sleep(2 * TIMEOUT_S)
        assert not copy.loaded.is_set()
        await recovery()
        await world.until(copy.loaded.is_set, LIMIT_S, "the first copy")

        await routes.put("/shop", Route("a"))
        await world.until(lambda: copy.rows == {"/shop": Route("a")}, LIMIT_S, "the put")

        # Neither another outage nor a row that does not fit changes the last good copy.
        await outage()
        await recovery()
        await db.put("routes", "/blog", {"backend": 7})
        await routes.delete("/shop")
        await asyncio.sleep(3 * TIMEOUT_S)
        assert copy.rows == {"/shop": Route("a")}

        await routes.put("/blog", Route("b"))
        await world.until(lambda: copy.rows == {"/blog": Route("b")}, LIMIT_S, "the repair and the delete")
        following.cancel()
        await db.close()

    with world:
        world.loop.run(script(), limit_s=400)
