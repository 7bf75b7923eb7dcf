"""`open_at` and `restore` take as `until` what a diff takes: an index, a name, or a `Bound` of its result.

A `Bound` names an index together with its timeline.
"""

import pytest

import neumann
import neumann.sync
from neumann.errors import BadInput
from tests.support.repositories import created

pytestmark = pytest.mark.integration


def test_an_index_a_name_and_a_bound_on_a_timeline_that_a_restore_replaced(tmp_path):
    data = tmp_path / "data"
    repo = neumann.Repository(tmp_path / "backups")
    with neumann.sync.open(data, protect=created(repo.location)) as db:
        kept = db.put("t", "k", "kept")
        db.restore_point("good")
        undone = db.put("t", "k", "undone")
    bound = repo.diff(kept, undone).until

    # Undo the second write with a restore, and write on the new timeline.
    assert repo.restore(data, until="good").rows == 1
    with neumann.sync.open(data, protect=repo.location) as db:
        newest = db.put("t", "k", "newest")

    def value_at(until, **options):
        with repo.open_at(until, **options) as past:
            return past.get("t", "k").value

    assert value_at(kept) == "kept"
    assert value_at("good") == "kept"
    assert value_at(newest) == "newest"

    # The bound still reaches the replaced timeline.
    assert value_at(bound, exclusive=True) == "kept"
    assert value_at(bound) == "undone"
    assert value_at(str(bound)) == "undone"
    assert repo.restore(tmp_path / "copy", until=bound, as_new_cluster=True).index == undone

    # Its index alone does not, and it cannot be combined with another timeline.
    with pytest.raises(BadInput):
        repo.restore(tmp_path / "other", until=undone)  # It is not on the lineage of "latest".
    with pytest.raises(BadInput):
        repo.open_at(bound, timeline=repo.diff(newest).until.timeline)
