"""`export $(neumann-admin tables)` and `import --overwrite` move a whole store, with its internal tables.

Those tables hold the lifetimes of expiring rows (`EXPIRY_TABLE`), the locks (`LOCK_TABLE`) and the leases of
running jobs (`LEASES`). `admin(*words)` runs `neumann-admin`.
"""

import json
from contextlib import ExitStack

import pytest

import neumann.sync
from neumann.format.command import EXPIRY_TABLE, LOCK_TABLE
from neumann.format.job_rows import LEASES

pytestmark = pytest.mark.integration

HOUR_S = 3600


def export_all(admin, directory, path):
    """Export all tables to `path`. Returns the lifetime of each row by table and key, or 0 if it has none."""
    tables = admin("tables", "--data-dir", directory).out.split()
    assert admin("export", *tables, "--data-dir", directory, "--output", path).code == 0
    rows = map(json.loads, path.read_text().splitlines())
    return {(row["table"], row["key"]): row.get("expires_in", 0) for row in rows}


def test_lifetimes_survive_in_an_empty_store_and_in_the_same_one(admin, tmp_path):
    """Bug: the exported expiry records replaced the new ones, so the rows became permanent.

    Bug: --overwrite rewrote a held lock and a running job, so their holders lost them.
    """
    same = tmp_path / "same"
    empty = tmp_path / "empty"
    path = tmp_path / "all.jsonl"
    with (
        neumann.sync.open(same, shared=True) as db,
        neumann.sync.open(empty, shared=True) as other,
        ExitStack() as lock,
        ExitStack() as job,
    ):
        # Write every kind of row that expires, and export the store.
        db.put("accounts", "permanent", 1)
        for table in ("logins", "sessions"):  # One sorts before the expiry records, and one after them.
            db.put(table, "ada", 1, expires_in=HOUR_S)
        lock.enter_context(db.lock("nightly", ttl=HOUR_S))
        db.queue("mail").put("running")
        job.enter_context(db.queue("mail").take(lease_s=HOUR_S))
        db.queue("mail").put("waiting")

        before = export_all(admin, same, path)
        expiring = {table for (table, _), seconds in before.items() if seconds}
        assert expiring == {"logins", "sessions", LOCK_TABLE, LEASES}

        # In both stores, the import keeps the lifetimes and the states of the jobs.
        for directory, store in ((empty, other), (same, db)):
            ended = admin("import", path, "--overwrite", "--batch", 1, "--data-dir", directory)
            assert export_all(admin, directory, tmp_path / "after.jsonl") == pytest.approx(before, rel=0.1)
            assert ended.code == 0
            assert ended.err.count(EXPIRY_TABLE) == 1
            assert "warning" not in ended.err
            assert [running.value for running in store.queue("mail").jobs("running")] == ["running"]
            with store.queue("mail").take(wait_s=30) as waiting:
                assert waiting.value == "waiting"

        # The holders still have the lock and the job. Otherwise these calls would raise LockLost.
        lock.close()
        job.close()


def test_overwrite_reports_the_permanent_rows_that_it_leaves_out(admin, tmp_path):
    """Bug: it counted an application's changed row in the table of the locks as "already there"."""
    path = tmp_path / "rows.jsonl"
    rows = [{"table": LOCK_TABLE, "key": key, "value": "shut"} for key in ("back", "front")]
    path.write_text("\n".join(map(json.dumps, rows)))
    command = "import", path, "--data-dir", tmp_path / "data"
    with neumann.sync.open(tmp_path / "data", shared=True) as db:
        db.put(LOCK_TABLE, "front", "open")

        as_text = admin(*command, "--overwrite")
        as_json = admin(*command, "--overwrite", "--format", "json")
        without_overwrite = admin(*command, "--format", "json")

        assert [row.value for row in db.scan(LOCK_TABLE)] == ["shut", "open"]

    assert as_text.out == "1 row written, 1 left out in a reserved table\n"
    assert "line 2: warning: 'front'" in as_text.err
    assert as_json.json["left_out"] == len(rows)
    assert without_overwrite.json["left_out"] == 0


def test_a_file_of_only_expiry_records_is_not_refused_as_empty(admin, tmp_path):
    path = tmp_path / "records.jsonl"
    path.write_text(json.dumps({"table": EXPIRY_TABLE, "key": "k", "value": {}}))

    ended = admin("import", path, "--dry-run", "--format", "json")

    assert ended.code == 0
    assert ended.json["written"] == 0
