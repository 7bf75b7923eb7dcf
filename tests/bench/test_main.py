"""How the benchmark command ends on a signal."""

import asyncio
import signal

import pytest

from bench.__main__ import exit_on_signal

pytestmark = pytest.mark.integration

SIGTERM_STATUS = str(128 + signal.SIGTERM)


def test_a_signal_lets_the_current_step_of_an_event_loop_finish():
    steps = []

    async def run():
        exit_on_signal(signal.SIGTERM, None)
        steps.append("finished")
        await asyncio.Event().wait()

    with pytest.raises(SystemExit, match=SIGTERM_STATUS):
        asyncio.run(run())
    assert steps == ["finished"]


def test_a_signal_outside_an_event_loop_exits_immediately():
    with pytest.raises(SystemExit, match=SIGTERM_STATUS):
        exit_on_signal(signal.SIGTERM, None)
