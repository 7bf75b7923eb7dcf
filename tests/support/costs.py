"""The pytest plugin behind `--costs`, which lists the tests that need the most CPU time.

A test's time includes its fixtures and child processes. The plugin also reports the tests that cost too much
for the gate, in lines that .ci/release repeats at its end.
"""

import os
from collections.abc import Iterator

import pytest

from tests.support.process import cpu_seconds

GATE_LIMIT_S = 2.0
"""The CPU time that CONTRIBUTING.md allows a test of the integration tier."""
_TOLERANCE = 1.5
"""A test's time varies with the machine and its load, so only a clear excess is reported."""


class Costs:
    """Measures each test in the process that runs it, and lists the `count` costliest in pytest's summary."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._start_s = 0.0
        self._shared_s = 0.0
        """The time of the fixtures that the current test has set up for later tests too."""

    @pytest.hookimpl(tryfirst=True)  # before the fixtures
    def pytest_runtest_setup(self) -> None:
        self._start_s = cpu_seconds(os.getpid())
        self._shared_s = 0.0

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef) -> Iterator[None]:
        if fixturedef.scope == "function":
            return (yield)

        start_s = cpu_seconds(os.getpid())
        try:
            return (yield)
        finally:
            self._shared_s += cpu_seconds(os.getpid()) - start_s

    @pytest.hookimpl(trylast=True)  # after a test that has passed
    def pytest_runtest_call(self, item: pytest.Item) -> None:
        total_s = cpu_seconds(os.getpid()) - self._start_s
        is_exempt = any(mark.name in ("costly", "release") for mark in item.iter_markers())

        # Only the first test in each process pays for a shared fixture, so that does not count against it.
        is_too_costly = not is_exempt and total_s - self._shared_s > GATE_LIMIT_S * _TOLERANCE
        item.user_properties += [("cpu_s", total_s), ("is_too_costly", is_too_costly)]

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        tests = [
            (dict(report.user_properties), report.nodeid) for report in terminalreporter.getreports("passed")
        ]
        tests.sort(key=lambda test: test[0]["cpu_s"])

        for cost, name in tests[-self._count :]:
            terminalreporter.write_line(f"{cost['cpu_s']:5.1f} s CPU {name}")
        total_s = sum(cost["cpu_s"] for cost, _ in tests)
        terminalreporter.write_line(f"{total_s:5.1f} s CPU in all {len(tests)} tests that have passed")

        for cost, name in tests:
            if cost["is_too_costly"]:
                terminalreporter.write_line(f"TOO COSTLY {name}: {cost['cpu_s']:.1f} s of CPU")
