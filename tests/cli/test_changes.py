"""`history`, `diff` and `revert` show and undo changes of a running, encrypted embedded store.

`run(*words)` runs `neumann-admin` on the store `db`, and `admin(*words)` runs it with just those words. A
write returns its log index, which the tests pass as `--from` or `--to`. Without `--confirm`, a revert only
prints a preview. With it, the revert records its writes in an undo file, which `--input` can revert in turn.
A "conflict" is a row that was written again after the change to undo.
"""

import gzip
import json
import re
import shlex
import signal
import subprocess
import sys
import time

import pytest

import neumann.sync
from neumann.backends.keys import create_key_file
from neumann.errors import BadInput, BeyondArchive, ConditionFailed
from neumann.format.command import pack_value
from tests.support.repositories import created

pytestmark = pytest.mark.integration

# A value that plain JSON cannot represent.
AWKWARD_VALUE = {1: b"\xff", "n": [2**64 - 1, 5.0, float("nan"), None], "tag": {"$bytes": "é\u2028"}}


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """A directory whose name the printed commands must quote."""
    return tmp_path_factory.mktemp("changes") / "a space"


@pytest.fixture(scope="module")
def db(root):
    root.mkdir()
    create_key_file(str(root / "key"))
    options = {"encryption_key_file": root / "key", "upload_interval": 60, "timeout_s": 60}
    with neumann.sync.open(root / "data", protect=created(root / "backups"), **options) as store:
        store.wait_protected()
        yield store


@pytest.fixture
def run(admin, db, root):
    return lambda *words: admin(*map(str, words), "--data-dir", root / "data")


def contents(db, table):
    """Return the encoded values of a table by key, so that comparisons are exact."""
    return {row.key: pack_value(row.value) for row in db.scan(table)}


def printed_command(result):
    """Return the arguments of the command that a successful run has printed as its last line."""
    assert result.code == 0, result.err
    return shlex.split(result.out.splitlines()[-1])[1:]


def test_preview_revert_and_undo_by_the_printed_commands(admin, run, db, tmp_path):
    db.put("orders", "deleted", AWKWARD_VALUE, expires_in=3600)
    db.put("orders", "later", 1)
    since = db.put("orders", "twice", {"total": 7, "name": "ann"})
    good = contents(db, "orders")

    # The accident deletes, inserts and updates rows.
    db.delete("orders", "deleted")
    db.put("orders", "inserted", AWKWARD_VALUE)
    db.put("orders", "later", 0)
    db.put("orders", "twice", {"total": 8, "name": "ann"})
    db.put("orders", "twice", {"total": 0, "name": "ann"})

    # The preview describes the changes, and prints the command that confirms them.
    undo = tmp_path / "undo.jsonl"
    preview = run("revert", "--from", since, "--to", "0 s ago", "--table", "orders", "--undo-file", undo)
    confirm = printed_command(preview)
    assert "total: 0 -> 7" in preview.out
    assert "2 times" in preview.out

    # A write after the preview is a conflict, so the command changes nothing.
    db.put("orders", "later", 2)
    damaged = contents(db, "orders")
    assert admin(*confirm).code == ConditionFailed.exit_code
    assert contents(db, "orders") == damaged
    assert not undo.exists()

    # The command of a new preview reverts the other rows. Bug: it lacked --skip-conflicts, and so failed too.
    done = admin(*printed_command(admin(*(word for word in confirm if word != "--confirm"))))
    assert contents(db, "orders") == {**good, "later": pack_value(2)}
    assert "orders/later" in done.out
    assert undo.stat().st_mode & 0o777 == 0o600

    # The command that it prints undoes the revert, but needs an undo file of its own.
    assert admin(*printed_command(done), "--undo-file", undo).code == BadInput.exit_code
    assert admin(*printed_command(done), "--undo-file", tmp_path / "redo.jsonl").code == 0
    assert contents(db, "orders") == damaged


def test_the_printed_commands_leave_out_the_limit_of_the_list(admin, run, db, tmp_path):
    since = db.batch([neumann.Put("listed", key, 1) for key in "ab"])
    db.delete_all("listed")

    confirm = printed_command(run("revert", "--from", since, "--table", "listed", "--limit", 1))
    done = admin(*confirm, "--limit", 1, "--undo-file", tmp_path / "undo")

    assert "--limit" not in confirm + printed_command(done)
    assert db.count("listed") == 2


@pytest.mark.parametrize("options", [(), ("--field", "total")])
def test_the_preview_tells_a_deleted_conflict_from_a_rewritten_one(run, db, options):
    since = db.batch([neumann.Put("bills", key, {"total": 7}) for key in ("gone", "fixed")])
    until = db.batch([neumann.Put("bills", key, {"total": 0}) for key in ("gone", "fixed")])
    db.delete("bills", "gone")
    db.put("bills", "fixed", {"total": 8})

    preview = run("revert", "--from", since, "--to", until, "--table", "bills", *options)

    line_by_row = {line.split()[0]: line for line in preview.out.splitlines() if line.startswith("bills/")}
    assert all("conflict" in line for line in line_by_row.values())
    assert "deleted" in line_by_row["bills/gone"]
    assert "deleted" not in line_by_row["bills/fixed"]


def test_an_edited_diff_is_reverted_without_loss(run, db, tmp_path):
    key = neumann.key("ann", 43)
    since = db.put("carts", key, AWKWARD_VALUE)
    deleted = db.delete("carts", key)
    db.put("carts", "good", 1)

    history = run("history", "carts", "--key-json", '["ann", 43]', "--format=json")
    assert [json.loads(line)["index"] for line in history.out.splitlines()] == [since, deleted]

    # The diff goes to a file or to standard output. Its summary shows the parts of the key.
    file = tmp_path / "changes.jsonl"
    assert '["ann", 43]' in run("diff", "--from", since, "--output", file).out
    piped = run("diff", "--from", since, "--output", "-")
    piped_changes = [json.loads(line) for line in piped.out.splitlines()]
    assert piped_changes == [json.loads(line) for line in file.read_bytes().splitlines()]
    assert '["ann", 43]' in piped.err

    # Keep only the line of the deleted row. A malformed line and a mistyped table are reported.
    [line] = [text for text in file.read_bytes().splitlines(keepends=True) if b'"good"' not in text]
    revert = "revert", "--input", file, "--confirm", "--undo-file", tmp_path / "undo", "--format=json"
    file.write_bytes(line + line.replace(b'"before"', b'"typo"'))
    assert json.loads(run(*revert).err)["detail"] == {"line": 2}
    file.write_bytes(line)
    assert "carts" in run("revert", "--input", file, "--table", "cart").err

    assert run(*revert).json["reverted"] == 1
    assert contents(db, "carts") == {key: pack_value(AWKWARD_VALUE), "good": pack_value(1)}


def test_the_lines_of_a_history_tell_an_expiry_from_a_delete(run, db, tmp_path):
    db.put("sessions", "deleted", 1, expires_in=3600)
    since = db.put("sessions", "expired", 2, expires_in=0.05)
    while db.get("sessions", "expired"):
        time.sleep(0.01)
    db.delete("sessions", "deleted")

    history = run("history", "sessions", "--from", since, "--format=json")
    lines = [json.loads(line) for line in history.out.splitlines()]
    kinds = [(change["key"], change["kind"]) for change in lines]
    assert kinds == [("expired", "expired"), ("deleted", "deleted")]

    # A revert brings back only the deleted row, also from lines without `kind`, as 0.5.0 wrote them.
    file = tmp_path / "changes.jsonl"
    without_kind = [{name: change[name] for name in change if name != "kind"} for change in lines]
    for number, changes in enumerate((lines, without_kind)):
        file.write_text("\n".join(map(json.dumps, changes)))
        revert = "revert", "--input", file, "--confirm", "--undo-file", tmp_path / f"undo-{number}"
        assert run(*revert, "--format=json").json["reverted"] == 1
        assert contents(db, "sessions") == {"deleted": pack_value(1)}
        db.delete("sessions", "deleted")


def test_ten_digits_are_an_index_as_after_a_restore(admin, tmp_path):
    """Revisions jump ahead at a restore. Such a large number in --from is still read as an index."""
    repository = tmp_path / "backups"
    with neumann.sync.open(tmp_path / "data", protect=created(repository)) as first:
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


@pytest.mark.parametrize("encoding", ["utf-16", "utf-8-sig", "cp1252"])
def test_the_input_may_have_the_encodings_of_import(run, db, tmp_path, encoding):
    since = db.put(encoding, "k", "é")
    db.delete(encoding, "k")
    line = run("diff", "--from", since, "--format=json").out
    (tmp_path / "file").write_bytes(gzip.compress(line.replace("\n", "\r\n").encode(encoding)))

    revert = "revert", "--input", tmp_path / "file", "--confirm", "--undo-file", tmp_path / "undo"
    if encoding == "cp1252":
        assert run(*revert).code == BadInput.exit_code
        revert += "--encoding", encoding
    assert run(*revert).code == 0
    assert db.get(encoding, "k").value == "é"


# neumann-admin, which is killed after its first batch is applied, in the middle of a line of the undo file.
KILLED_REVERT = """
import os, signal, sys
from neumann.cli.admin import main
from neumann.offline.tools.journal import LineJournal

def commit(journal, lines):
    first, second, *_ = "\\n".join(lines).splitlines()
    with open(journal.path, "a") as file:
        file.write(first + "\\n" + second[:50])
    os.kill(os.getpid(), signal.SIGKILL)

LineJournal.commit = commit
sys.exit(main())
"""


def test_a_killed_revert_is_undone_with_its_pending_batch(run, db, root, tmp_path):
    since = db.batch([neumann.Put("killed", key, "good") for key in "abc"])
    db.batch([neumann.Put("killed", key, "bad") for key in "abc"])

    undo = tmp_path / "undo"
    words = "revert", "--from", str(since), "--confirm", "--undo-file", undo, "--data-dir", root / "data"
    killed = subprocess.run([sys.executable, "-c", KILLED_REVERT, *words], check=False)

    # The batch was applied, and its lines are in the pending file.
    assert killed.returncode == -signal.SIGKILL
    assert (tmp_path / "undo.pending").stat().st_mode & 0o777 == 0o600
    assert db.count("killed") == 3
    assert db.get("killed", "c").value == "good"

    # The undo includes the pending lines.
    assert run("revert", "--input", undo, "--confirm", "--undo-file", tmp_path / "redo").code == 0
    assert [row.value for row in db.scan("killed")] == ["bad"] * 3
    assert not (tmp_path / "redo.pending").exists()


def test_every_pending_line_is_marked_and_exact_whatever_its_value(run, db, root, tmp_path):
    keys = [f"{number:03}" for number in range(120)]
    value = {"text": "é\0}\n}", "bytes": b"\0", "numbers": [5.0, 2**63, {"$bytes": None}]}
    since = db.batch([neumann.Put("awkward", key, "good") for key in keys])
    db.batch([neumann.Put("awkward", key, value) for key in keys])

    undo = tmp_path / "undo"
    words = "revert", "--from", str(since), "--confirm", "--undo-file", undo, "--data-dir", root / "data"
    subprocess.run([sys.executable, "-c", KILLED_REVERT, *words], check=False)

    pending = [json.loads(line) for line in (tmp_path / "undo.pending").read_bytes().splitlines()]
    assert [line["key"] for line in pending] == keys
    assert {(line["pending"], line["index"]) for line in pending} == {(True, 0)}

    assert run("revert", "--input", undo, "--confirm", "--undo-file", tmp_path / "redo").code == 0
    assert [repr(row.value) for row in db.scan("awkward")] == [repr(value)] * len(keys)


def test_the_undo_of_a_field_is_exact_and_by_value_repeats_the_revert(admin, run, db, tmp_path):
    since = db.put("fields", "k", {"total": 70, "state": "new"})
    until = db.put("fields", "k", {"total": 0, "state": "new"})
    db.put("fields", "k", {"total": 0, "state": "paid"})
    revert_window = "revert", "--from", since, "--to", until, "--confirm", "--undo-file"

    # Reverting one field keeps the later change of the other.
    assert run(*revert_window, tmp_path / "undo", "--field", "total").code == 0
    assert db.get("fields", "k").value == {"total": 70, "state": "paid"}

    # The undo gives the exact row from before the revert.
    undo = run("revert", "--input", tmp_path / "undo", "--confirm", "--undo-file", tmp_path / "redo")
    assert undo.code == 0
    assert db.get("fields", "k").value == {"total": 0, "state": "paid"}

    # The whole row conflicts. --by-value is advised once the row has the same value as after the accident.
    assert "--by-value" not in run(*revert_window, tmp_path / "refused").err
    db.put("fields", "k", {"state": "new", "total": 0})
    assert "--by-value" in run(*revert_window, tmp_path / "refused").err
    assert run(*revert_window, tmp_path / "again", "--by-value").code == 0
    assert db.get("fields", "k").value == {"total": 70, "state": "new"}


def test_a_stopped_store_is_reverted_and_its_next_start_uploads_that(admin, tmp_path, caplog):
    repository = tmp_path / "backups"
    with neumann.sync.open(tmp_path / "data", protect=created(repository), timeout_s=60) as store:
        since = store.put("t", "k", "good")
        store.delete("t", "k")
        store.wait_protected(60)
    words = ("revert", "--from", str(since), "--repo", repository, "--confirm")
    words += ("--undo-file", tmp_path / "undo")

    # A mistyped directory is not created.
    assert admin(*words, "--data-dir", tmp_path / "mistyped").code != 0
    assert not (tmp_path / "mistyped").exists()

    done = admin(*words, "--data-dir", tmp_path / "data")
    assert done.code == 0, done.err
    for misleading in ("archive-stop", "archive_command"):  # Bug: it explained how to end the protection.
        assert misleading not in done.err + caplog.text

    # The repository gets the reverted row only at the next start.
    assert list(neumann.Repository(repository).history("t", "k"))[-1].after is None
    with neumann.sync.open(tmp_path / "data", protect=repository, timeout_s=60) as store:
        store.wait_protected(60)
    assert list(neumann.Repository(repository).history("t", "k"))[-1].after.value == "good"


def test_the_revert_of_a_restored_directory_is_a_run(admin, tmp_path):
    """The writes of the revert are recorded under the writer name `revert`."""
    repository, restored = tmp_path / "backups", tmp_path / "restored"
    with neumann.sync.open(
        tmp_path / "data", protect=created(repository), timeout_s=60, writer="job"
    ) as store:
        store.put("t", "k", "wrong")
    neumann.Repository(repository).restore(restored, until="latest")

    words = "revert", "--writer=job", "--repo", repository, "--confirm", "--undo-file", tmp_path / "undo"
    done = admin(*words, "--data-dir", restored)
    assert done.code == 0, done.err

    with neumann.sync.open(restored, protect=repository, timeout_s=60) as store:
        store.wait_protected(60)
    assert [change.kind for change in neumann.Repository(repository).history(writer="revert")] == ["deleted"]


def test_where_and_field_repair_a_field_beside_good_writes(run, db, tmp_path):
    since = db.batch([neumann.Put("zeroed", key, {"total": 70, "state": "new"}) for key in "ab"])
    db.put("zeroed", "a", {"total": 0, "state": "new"})
    db.put("zeroed", "a", {"total": 0, "state": "paid"})
    db.put("zeroed", "b", {"total": 80, "state": "new"})
    db.put("zeroed", "free", {"total": 0})

    words = "revert", "--from", since, "--table", "zeroed", "--field", "total", "--format=json"
    preview = run(*words).json
    assert (preview["planned"], preview["left_alone"]) == (2, {"inserted": 1})

    # --where leaves out the good change of b.
    done = run(*words, "--where", "total=0", "--confirm", "--undo-file", tmp_path / "undo")
    assert done.json["reverted"] == 1
    assert [row.value["total"] for row in db.scan("zeroed")] == [70, 80, 0]
    assert db.get("zeroed", "a").value["state"] == "paid"

    assert run("revert", "--input", tmp_path / "undo", "--only", "deleted").code == BadInput.exit_code


def test_the_preview_leads_to_rows_that_were_created_and_deleted_in_the_window(admin, run, db, tmp_path):
    since = db.put("customers", "old", 1)
    db.put("customers", "new", 2)
    db.delete_all("customers")

    preview = run("revert", "--from", since, "--table", "customers", "--format=json").json
    assert (preview["planned"], preview["created_and_deleted"]) == (1, {"customers": 1})

    # The warning has a command that brings back the row `new` too.
    [warning] = preview["warnings"]
    command = shlex.split(warning.splitlines()[-1])[1:]
    assert admin(*command, "--confirm", "--undo-file", tmp_path / "undo").code == 0
    assert [row.key for row in db.scan("customers")] == ["new", "old"]


def test_the_preview_names_the_tables_of_split_transactions(run, db):
    """A transaction is split if a revert undoes only some of its writes."""
    since = db.put("balances", "ann", 1000)
    until = db.batch([neumann.Put("balances", "ann", 700), neumann.Put("transfers", "t1", 300)])
    revert_window = "revert", "--from", since, "--to", until

    assert run(*revert_window, "--format=json").json["split_transactions"]["entries"] == 0
    assert "balances" in run(*revert_window, "--table", "transfers").out

    db.put("balances", "ann", 600)
    splits = run(*revert_window, "--skip-conflicts", "--format=json").json["split_transactions"]
    assert splits == {"entries": 1, "tables": {"balances": 1}, "indexes": [until]}


@pytest.mark.parametrize("words", [(), ("a key", "--from", "1 day ago")])
def test_a_history_whose_relative_start_is_too_early_begins_at_the_oldest_state(run, db, words):
    db.put("recent", "a key", "its value")
    ended = run("history", "recent", *words, "--format=json")
    assert json.loads(ended.out.splitlines()[-1])["after"]["value"] == "its value"
    assert "oldest" in ended.err


def test_a_preview_counts_its_fields_and_lists_the_rarest_conflicts_first(run, db):
    def write(keys, **row):
        return db.batch([neumann.Put("staff", key, row) for key in keys])

    # The accident changes both fields of all rows. Later, `at` changes in four rows, and `role` only in z.
    since = write("abcdz", at=1, role="editor")
    until = write("abcdz", at=2, role=None)
    write("bcd", at=3, role=None)
    write("z", at=3, role="owner")

    revert = "revert", "--from", since, "--to", until, "--merge", "--limit=1"
    assert run(*revert, "--format=json").json["planned_by_field"] == {"staff": {"role": 4, "at": 1}}
    preview = run(*revert).out
    assert 'staff/z  role: "owner"' in preview
    assert "--field" in preview


def test_the_command_for_a_value_survives_the_shell_and_reverts_only_its_line(admin, db, root, tmp_path):
    table, field = "-it's", "--a\n$field"
    values = ["$HOME's\t!"] * 3 + ["good"] * 2
    db.batch([neumann.Put(table, str(key), {field: "old", "edit": 0}) for key in range(len(values))])
    with neumann.sync.open(root / "data", writer="-a *'é") as site:
        site.batch([neumann.Put(table, str(key), {field: new, "edit": 1}) for key, new in enumerate(values)])

    # The summary has a line for the three equal values, with a count and a revert command.
    summary = admin("history", "--data-dir", root / "data", "--field", field, "--", table)
    count, command = re.search(r"Z +(\d+) .*\n +neumann-admin (.*)", summary.out).groups()

    # Let bash split the command into words.
    words = subprocess.check_output(["bash", "-c", f"printf '%s\\0' {command}"]).decode().split("\0")[:-1]
    assert admin(*words, "--confirm", "--undo-file", tmp_path / "undo.jsonl").code == 0

    expected = ["old"] * int(count) + ["good"] * 2
    assert [row.value for row in db.scan(table)] == [{field: value, "edit": 1} for value in expected]


def test_a_revert_warns_of_permanent_rows_in_the_table_of_the_locks(run, db, root, tmp_path):
    """Bug: it left an application's own rows in that table out, without a word."""
    since = db.put("locks", "front", "shut")
    with db.lock("nightly"):
        until = db.put("locks", "front", "open")
    window = "--from", since, "--to", until
    repository = neumann.Repository(root / "backups", encryption_key_file=root / "key")

    preview = run("revert", *window)
    done = run("revert", *window, "--confirm", "--undo-file", tmp_path / "undo.jsonl", "--format", "json")
    result = db.revert(repository.diff(since, until))

    [warning] = result.warnings
    assert "'front'" in warning
    assert "nightly" not in warning
    assert warning in preview.out
    assert done.json["warnings"] == [f"Warning: {warning}"]
    assert warning in run("diff", *window).err
    assert db.get("locks", "front").value == "open"
