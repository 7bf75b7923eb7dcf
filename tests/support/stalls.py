"""Lets real nodes in the test process outlast a stall of the machine.

A leader steps down when its process has stalled for a second, and its requests in flight end with an unknown
outcome. On a busy machine, that would fail any test that expects its leader to stay. Simulated nodes and
server processes keep the product's limit.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from neumann.env.clock import RealClock
from neumann.node.replica.replica import Replica

_TOLERATED_NS = 60 * 10**9
_REAL_CHECK = Replica._has_missed_ticks


def _tolerant_check(replica: Replica) -> bool:
    clock = replica.env.clock
    if isinstance(clock, RealClock) and clock.elapsed_ns() - replica._ticked_ns < _TOLERATED_NS:
        return False
    return _REAL_CHECK.fget(replica)


@pytest.fixture(scope="session", autouse=True)
def leaders_outlast_stalls() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Replica, "_has_missed_ticks", property(_tolerant_check))
        yield


@pytest.fixture
def real_stall_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """The product's limit, for the tests of that rule."""
    monkeypatch.setattr(Replica, "_has_missed_ticks", _REAL_CHECK)
