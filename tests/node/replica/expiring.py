"""A clock that a test can move, for rows that expire."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

import neumann
from neumann.env.clock import RealClock
from neumann.runtime import real_env


class Clock(RealClock):
    """A clock that the test moves: `wall_s` jumps, `passed_s` goes on."""

    wall_s = passed_s = 0.0

    def wall_ns(self) -> int:
        return super().wall_ns() + round((self.wall_s + self.passed_s) * 1e9)

    def elapsed_ns(self) -> int:
        return super().elapsed_ns() + round(self.passed_s * 1e9)


async def gone(db: neumann.Store, key: str) -> None:
    """Wait until the row is deleted."""
    async with asyncio.timeout(20):
        while await db.get("t", key) is not None:
            await asyncio.sleep(0.01)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr("neumann.embedded.in_process.real_env", lambda: replace(real_env(), clock=clock))
    return clock
