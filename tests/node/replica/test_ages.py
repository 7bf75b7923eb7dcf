"""The age of an entry is never too long, and too short only by a small part of itself."""

from neumann.node.replica import ages
from neumann.node.replica.ages import EntryAges

SECOND_NS = 10**9


def test_an_entry_keeps_ageing_on_a_busy_node(monkeypatch):
    """Bug: each merge moved the oldest sample forward, so no entry grew older than about eight hours.

    Rows with a longer lifetime did not expire until the node restarted.
    """
    samples_max = 200
    monkeypatch.setattr(ages, "_SAMPLES_MAX", samples_max)
    monkeypatch.setattr(ages, "_PRECISION_BITS", 4)  # Samples are merged within an eighth of their age.
    entries = EntryAges()
    last = 50 * samples_max

    for index in range(1, last + 1):
        entries.note(index, index * SECOND_NS)

    for index in range(1, last + 1):
        true_age_ns = (last - index) * SECOND_NS
        assert true_age_ns * 7 / 8 <= entries.of(index, last * SECOND_NS) <= true_age_ns
    assert len(entries._times_ns) <= samples_max
