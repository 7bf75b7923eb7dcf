"""Embedded stores that 0.3.0 wrote still open, with all their data.

In embedded-v3.tar.gz, `plain/` is an in-process store that was killed. `service/` is a shared store, and
`repo/` its encrypted repository. The key is a constant that protects nothing.
"""

from pathlib import Path

import pytest

import neumann.sync
from tests.support.cluster import must

UNUSUAL_VALUES = {
    "key ": {"an empty": "value", "nested": [[], {}, None]},
    "key bytes": b"\x00\xff",
    "key numbers": [0, -1, 2**63, 1.5, True],
    "key integer keys": {1: "one"},
    "key looks like a date": "2024-01-15T10:30:00Z",
    "key a\x01b/ü ☃": "text",
}
USERS_AT_RESTORE_POINT = 600
USERS_AT_END = 1500


@pytest.fixture
def stored(tmp_path):
    """The directory of the unpacked archive, with the repository's key in the file `key`."""
    must(["tar", "-xzf", Path(__file__).with_name("embedded-v3.tar.gz"), "-C", tmp_path])
    (tmp_path / "key").write_text("neumann-key-" + "0123456789abcdef" * 4 + "\n")
    (tmp_path / "key").chmod(0o600)
    return tmp_path


def assert_rows(db, end):
    """Assert that the store has the users below `end`, except every ninth, and the unusual values."""
    users = {f"k{n:05}": {"n": n, "email": f"u{n}@example.org"} for n in range(end) if n % 9}
    assert {row.key: row.value for row in db.scan("users")} == users
    assert {row.key: row.value for row in db.scan("odd")} == UNUSUAL_VALUES


def test_a_killed_store_has_its_rows_changes_and_locks(stored):
    with neumann.sync.open(stored / "plain") as db:
        assert_rows(db, USERS_AT_END)
        assert db.get("sessions", "long").value == "kept"

        # A watch can start at a revision that 0.3.0 wrote.
        first = db.get("changes", "first")
        assert next(db.watch("changes", since=first.revision)).key == "second"

        with db.lock("nightly", wait_s=0):
            db.put("changes", "third", 3)


def test_an_encrypted_repository_has_its_backup_and_restore_point(stored):
    repository = neumann.Repository(stored / "repo", encryption_key_file=stored / "key")
    assert repository.verify("restore").ok
    for name in ("half-way", "named"):
        with repository.open_at(until_name=name) as past:
            assert_rows(past, USERS_AT_RESTORE_POINT)


@pytest.mark.integration
def test_a_protected_store_continues_its_repository(stored):
    protected = {"protect": stored / "repo", "encryption_key_file": stored / "key"}
    with neumann.sync.open(stored / "service", **protected) as db:
        assert_rows(db, USERS_AT_END)
        db.put("changes", "after the upgrade", 1)

    with neumann.sync.open(stored / "new", restore_if_missing=True, **protected) as db:
        assert_rows(db, USERS_AT_END)
        assert db.get("changes", "after the upgrade").value == 1
