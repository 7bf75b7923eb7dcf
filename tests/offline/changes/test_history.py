"""A long history reports when its rows would have expired.

The expiry of a row is stored in a separate record. A long history stops looking up those records, but only
while the store has none.
"""

import pytest

import neumann
import neumann.sync
from neumann import Put
from tests.support.repositories import created

pytestmark = pytest.mark.integration


def test_a_long_history_has_the_expiries_from_before_and_inside_its_window(tmp_path):
    repo = neumann.Repository(tmp_path / "backups")
    with neumann.sync.open(tmp_path / "data", protect=created(repo.location), timeout_s=60) as db:

        def write_many(value):
            """Write 1200 other rows, which makes the history long."""
            for first in (0, 600):
                db.batch(Put("t", f"many-{number}", value) for number in range(first, first + 600))

        without_records = db.put("t", "k", 0)
        write_many(0)
        with_record = db.put("t", "k", 1, expires_in=3600)
        write_many(1)
        db.put("t", "k", 2)
        db.wait_protected(60)

    for since in (without_records, with_record):
        *_, last = repo.history("t", since=since)
        assert last.before.value == 1
        assert last.before_expires_ns == last.before.time_ns + 3600 * 10**9
