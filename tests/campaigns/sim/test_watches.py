"""The simulation finds planted bugs that leave the cache of a watch `with_rows` outdated."""

import pytest

from neumann.client.reads import PagedScan
from neumann.client.watch import Watch
from neumann.errors import NeumannError
from tests.campaigns.sim.planted import run_until_failure
from tests.sim import coordinating
from tests.sim.checkers.violation import Violation

pytestmark = pytest.mark.release("planted")


def test_a_listing_that_an_outage_cuts_short(monkeypatch):
    next_page = PagedScan.next_page

    async def end_at_an_error(self):
        try:
            return await next_page(self)
        except NeumannError:
            self.is_done = True
            return iter(())

    monkeypatch.setattr(PagedScan, "next_page", end_at_an_error)
    # With the usual share, an outage meets a listing too rarely for the few seeds of this search.
    monkeypatch.setattr(coordinating, "_COMPACTED_SHARE", 0.9)

    error = run_until_failure("crash", "weather")

    assert isinstance(error, Violation), error
    assert "is outdated" in str(error)


def test_a_listing_that_forgets_the_rows_of_its_caller(monkeypatch):
    list_rows = Watch._list_rows

    def forget_and_list(self, index, lifetime):
        self._yielded_revisions.clear()
        return list_rows(self, index, lifetime)

    monkeypatch.setattr(Watch, "_list_rows", forget_and_list)

    error = run_until_failure("crash")

    assert isinstance(error, Violation), error
    assert "caches" in str(error)
