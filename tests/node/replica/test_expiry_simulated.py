"""How late rows expire, in the virtual time of a simulated cluster (a `World`).

Each expiring row has an expiry record, and the leader checks the due ones at each tick of its timer. A record
is *replaced* if its row was written again since.
"""

from __future__ import annotations

import asyncio

import pytest

from neumann import Put
from tests.sim.coordinating import SimStore
from tests.sim.keeping import form
from tests.sim.world import World

pytestmark = pytest.mark.integration

TICK_S = 0.025  # The interval of that timer in the simulation's settings.
REPLACED = 40


def test_an_idle_leader_skips_no_tick_while_due_records_wait(monkeypatch):
    """Replaced records lead to no delete, so the log stays idle while the leader works through them."""
    monkeypatch.setattr("neumann.node.replica.expiry._ROWS_PER_CHECK_MAX", 1)
    world = World("replaced records")

    async def main():
        await form(world)
        db = SimStore(world._setting())

        # Forty replaced records are due just before that of the row "last".
        await db.batch([Put("t", f"k{n}", 1, expires_in=5) for n in range(REPLACED)])
        await db.batch([Put("t", f"k{n}", 2, expires_in=300) for n in range(REPLACED)])
        await db.put("t", "last", 1, expires_in=5)

        # The leader checks one record a tick. It may take 40 % longer than that.
        await asyncio.sleep(5 + 1.4 * REPLACED * TICK_S)
        assert await db.get("t", "last") is None

    with world:
        world.loop.run(main(), limit_s=400)
