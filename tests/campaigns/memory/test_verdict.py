"""The verdict tells a leak from a cache that fills."""

from __future__ import annotations

import pytest

from tests.campaigns.memory.verdict import late_growth

pytestmark = pytest.mark.integration


def test_a_cache_that_fills_and_a_spike_are_not_growth() -> None:
    assert late_growth([*range(50, 75), *[75] * 32, 120, 120, 75]) == 0


def test_a_slow_leak_shows_through_noise() -> None:
    samples = [75 + 0.2 * minute + 3 * (minute % 2) for minute in range(60)]
    assert late_growth(samples) == pytest.approx(0.2)
