"""The simulation takes the short paths of the only member, and finds planted bugs in them."""

import pytest

from neumann.errors import BadInput, Corrupt
from neumann.format.change_page import ChangePage
from neumann.node.replica.context import Context
from neumann.node.replica.expiry import Expiry
from neumann.node.replica.replica import Replica
from tests.campaigns.sim import scenario
from tests.campaigns.sim.callers import SHORT_PATHS
from tests.campaigns.sim.checkers.violation import Violation
from tests.campaigns.sim.disk import SimFile

pytestmark = pytest.mark.integration

SEEDS = [seed for seed in range(120) if scenario.begins_alone(seed)]


def run_all(*kinds):
    for seed in SEEDS:
        scenario.run(seed, kinds)


def test_a_store_takes_every_short_path_and_grows_into_a_cluster():
    counts = scenario.run(SEEDS[0], ("crash", "reset")).counts
    assert all(counts[name] for name in (*SHORT_PATHS, "grows")), counts


@pytest.mark.timeout(1800)
def test_a_lone_write_that_is_not_synced(monkeypatch):
    submit_lone = Replica.submit_lone

    def without_sync(*arguments):
        with monkeypatch.context() as patch:
            patch.setattr(SimFile, "sync", lambda self: None)
            submit_lone(*arguments)

    monkeypatch.setattr(Replica, "submit_lone", without_sync)
    with pytest.raises((Violation, Corrupt)):  # the node itself may notice the loss when it starts
        run_all("crash")


@pytest.mark.timeout(1800)
def test_a_read_without_a_round_before_the_log_is_applied(monkeypatch):
    monkeypatch.setattr(Context, "reads_alone", property(lambda self: self.raft.is_alone))
    with pytest.raises((Violation, BadInput), match=r"read revision|never so|in the future"):  # or a watch
        run_all("crash")


@pytest.mark.timeout(1800)
def test_a_read_without_a_round_after_the_growth(monkeypatch):
    monkeypatch.setattr(Context, "reads_alone", property(lambda self: self.leads))
    # After a restore, the deposed leader may return a value that the new timeline did not write.
    with pytest.raises(Violation, match=r"read revision|never so|did not write"):
        for kind in ("partition", "one-way", "stall"):  # few seeds read from a deposed leader in time
            run_all(kind)


@pytest.mark.timeout(1800)
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # locks held at the end
def test_a_restarted_store_that_is_ahead_of_its_faulty_clock(monkeypatch):
    due_of = Expiry._due_of

    def early(self, address, version, now_ns):
        due = due_of(self, address, version, now_ns)
        is_old = due and self._is_portless and due.revision <= self._start_index
        return due._replace(at_ns=due.at_ns - 200_000_000) if is_old else due

    monkeypatch.setattr(Expiry, "_due_of", early)
    with pytest.raises(Violation, match="expired after"):
        run_all("crash", "clock")


@pytest.mark.timeout(1800)
def test_a_cached_row_that_no_write_invalidates(monkeypatch):
    monkeypatch.setattr(ChangePage, "note", lambda self, *frame: None)
    with pytest.raises(Violation, match=r"read revision|never so"):
        run_all("crash")
