"""Runs a test of a queue on a simulated cluster, with a virtual clock."""

from neumann.errors import OutcomeUnknown
from tests.campaigns.transactions.client import SimClient
from tests.campaigns.transactions.scenario import configure
from tests.sim.keeping import form
from tests.sim.world import World


class FaultyClient(SimClient):
    """A client whose requests can be made to fail.

    Attributes:
        refusal: An error that each request raises without being sent.
        loses_responses: Whether requests take effect, but raise OutcomeUnknown.
    """

    refusal = None
    loses_responses = False

    async def send(self, address, method, params):
        if self.refusal:
            raise self.refusal
        response = await super().send(address, method, params)
        if self.loses_responses:
            raise OutcomeUnknown("the connection was lost")
        return response


def simulate(script):
    """Run `script(db, queue)` on a new simulated cluster, with a `FaultyClient` and its queue "q"."""
    world = World("work", configure=configure)

    async def run():
        await form(world)
        world.calm()
        db = FaultyClient(world, "client")
        await script(db, db.queue("q"))

    with world:
        world.loop.run(run(), 120.0)
