"""Stores and repositories in which 0.8.0 ran full merges (`compact`) still restore and continue.

merged-v4.tar.gz has two protected stores, each with `data/` and `repo/`. `new/` began at feature level 4, and
`raised/` had level 3 until its first merge. Each has the backup "before", a full merge, the backup "after",
and a second merge that only the archived log has. Around that merge, three HTTP writers have cleared roles.
"""

from pathlib import Path

import pytest

import neumann.sync
from tests.released.stores import rows
from tests.support.cluster import must

pytestmark = pytest.mark.integration

WRITERS = {"u10": "profiles.sh", "u11": "http/curl@127.0.0.1", "u12": "site ☃"}
"""The users whose role was cleared, each with the writer that did it."""

# The table `users` in the two backups.
BEFORE = {f"u{n:02}": {"role": "viewer", "phone": n, "score": 1.0} for n in range(20)}
AFTER = {key: user | {"role": "editor"} for key, user in BEFORE.items() if key >= "u05"}

# Later, u05 was deleted, and the users in WRITERS got a new phone number too. CLEARED is the end of the
# log, and GOOD the same with the roles reverted.
GOOD = {key: user for key, user in AFTER.items() if key != "u05"}
GOOD |= {key: AFTER[key] | {"phone": 0} for key in WRITERS}
CLEARED = GOOD | {key: GOOD[key] | {"role": None} for key in WRITERS}


@pytest.fixture(params=["new", "raised"])
def repository(request, tmp_path, monkeypatch):
    """The repository of one of the two stores, whose directory becomes the working directory."""
    must(["tar", "-xzf", Path(__file__).with_name("merged-v4.tar.gz"), "-C", tmp_path])
    monkeypatch.chdir(tmp_path / request.param)
    return neumann.Repository("repo")


def test_the_backups_and_the_log_restore(repository):
    assert {"before", "after"} <= {backup.name for backup in repository.list().backups if backup.verified}

    for until, users in (("before", BEFORE), ("after", AFTER), ("latest", CLEARED)):
        repository.restore(until, until=until, as_new_cluster=True)
        with neumann.sync.open(until) as db:
            assert rows(db, "users") == users
            assert rows(db, "tokens") == {"long": b"\0\xff"}


def test_both_merges_replay_from_the_log(repository):
    repository.delete("after", force=True)
    repository.restore("replayed", until="latest", as_new_cluster=True)

    with neumann.sync.open("replayed") as db:
        assert rows(db, "users") == CLEARED
        assert db.compact().feature_level == 4
    with repository.open_at("before") as past:
        assert rows(past, "users") == BEFORE


def test_the_store_continues_and_reverts_its_http_writers(repository):
    changes = list(repository.history("users", since="before", where={"role": None}))
    assert {change.key: change.writer.partition(":")[0] for change in changes} == WRITERS

    with neumann.sync.open("data", protect="repo", timeout_s=60) as db:
        assert rows(db, "users") == CLEARED
        db.revert(changes, fields=["role"])
        assert db.compact().feature_level == 4
        assert rows(db, "users") == GOOD

    with repository.open_at("latest") as past:
        assert rows(past, "users") == GOOD
    assert repository.verify("restore").ok
