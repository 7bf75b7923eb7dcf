"""A slice of `scripts/campaign advice --real 40`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns.advice.real import RealDeadEnd

pytestmark = pytest.mark.integration


def test_what_real_nodes_say_leads_out(tmp_path: Path) -> None:
    outcome = RealDeadEnd(1, tmp_path).run()
    assert outcome.is_good, outcome.story
