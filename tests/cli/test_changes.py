"""history, diff and revert on a running, encrypted embedded store."""

import json
import shlex

import pytest

import neumann.sync
from neumann.backends.keys import create_key_file
from neumann.errors import BadInput, BeyondArchive, ConditionFailed
from neumann.format.command import pack_value

ODD = {1: b"\xff", "n": [2**64 - 1, 5.0, float("nan"), None], "tag": {"$bytes": "é\u2028"}}


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    return tmp_path_factory.mktemp("changes") / "a space"


@pytest.fixture(scope="module")
def db(root):
    root.mkdir()
    create_key_file(str(root / "key"))
    options = {"encryption_key_file": root / "key", "upload_interval": 60, "timeout_s": 60}
    with neumann.sync.open(root / "data", protect=root / "backups", **options) as store:
        store.wait_protected()
        yield store


@pytest.fixture
def run(admin, db, root):
    return lambda *words: admin(*map(str, words), "--data-dir", root / "data")


def contents(db, table):
    return {row.key: pack_value(row.value) for row in db.scan(table)}


def last_command(result):
    assert result.code == 0, result.err
    return shlex.split(result.out.splitlines()[-1])[1:]


def test_preview_revert_and_undo_by_the_printed_commands(admin, run, db, tmp_path):
    db.put("orders", "deleted", ODD, expires_in=3600)
    db.put("orders", "later", 1)
    since = db.put("orders", "twice", {"total": 7, "name": "ann"})
    good = contents(db, "orders")
    db.delete("orders", "deleted")
    db.put("orders", "inserted", ODD)
    db.put("orders", "later", 0)
    db.put("orders", "twice", {"total": 8, "name": "ann"})
    db.put("orders", "twice", {"total": 0, "name": "ann"})
    undo = tmp_path / "undo.jsonl"
    preview = run("revert", "--from", since, "--to", "0 s ago", "--table", "orders", "--undo-file", undo)
    confirm = last_command(preview)
    assert "total: 0 -> 7" in preview.out and "2 times" in preview.out

    db.put("orders", "later", 2)
    damaged = contents(db, "orders")
    assert admin(*confirm).code == ConditionFailed.exit_code
    assert contents(db, "orders") == damaged and not undo.exists()

    done = admin(*confirm, "--skip-conflicts")
    assert contents(db, "orders") == {**good, "later": pack_value(2)}
    assert "orders/later" in done.out
    assert undo.stat().st_mode & 0o777 == 0o600

    assert admin(*last_command(done), "--undo-file", undo).code == BadInput.exit_code
    assert admin(*last_command(done), "--undo-file", tmp_path / "redo.jsonl").code == 0
    assert contents(db, "orders") == damaged


def test_an_edited_diff_is_reverted_without_loss(run, db, tmp_path):
    key = neumann.key("ann", 43)
    since = db.put("carts", key, ODD)
    deleted = db.delete("carts", key)
    db.put("carts", "good", 1)
    history = run("history", "carts", "--key-json", '["ann", 43]', "--format=json")
    assert [json.loads(line)["index"] for line in history.out.splitlines()] == [since, deleted]

    file = tmp_path / "changes.jsonl"
    assert '["ann", 43]' in run("diff", "--from", since, "--output", file).out
    [line] = [one for one in file.read_bytes().splitlines(True) if b'"good"' not in one]
    revert = "revert", "--input", file, "--confirm", "--undo-file", tmp_path / "undo", "--format=json"
    file.write_bytes(line + line.replace(b'"before"', b'"typo"'))
    assert json.loads(run(*revert).err)["detail"] == {"line": 2}
    file.write_bytes(line)
    assert run(*revert).json["reverted"] == 1
    assert contents(db, "carts") == {key: pack_value(ODD), "good": pack_value(1)}


def test_ten_digits_are_an_index_as_after_a_restore(admin, tmp_path):
    repository = tmp_path / "backups"
    with neumann.sync.open(tmp_path / "data", protect=repository) as first:
        first.put("t", "k", 0)
    neumann.Repository(repository).restore(tmp_path / "data", until="latest")
    with neumann.sync.open(tmp_path / "data", protect=repository) as restored:
        since = restored.put("t", "k", 1)
        restored.put("t", "k", 2)
        change = admin("diff", "--from", str(since), "--data-dir", tmp_path / "data", "--format=json").json
    assert change["before"]["revision"] == since >= 10**9


@pytest.mark.parametrize(
    ("words", "since"),
    [
        (("history", "young", "a key"), "2020-01-01T00:00:00Z"),
        (("revert", "--table=young", "--confirm"), "1 day ago"),
    ],
)
def test_a_start_before_the_store_existed_gives_a_command_that_only_reads(admin, run, db, words, since):
    db.put("young", "a key", "its value")
    refused = run(*words, "--from", since)
    assert refused.code == BeyondArchive.exit_code
    assert "its value" in admin(*shlex.split(refused.err.rpartition("neumann-admin ")[2])).out
    assert db.get("young", "a key")
