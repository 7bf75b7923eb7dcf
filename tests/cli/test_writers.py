"""`history` lists the programs that have written, selects changes by writer, and prints revert commands.

The fixture `log` writes entries directly into a repository. `log.open(name)` opens a client session for a
program, and returns its number. `log.write(session, ...)` writes a batch, and returns its index.
`history(*words)` runs `neumann-admin history` on that repository.

One run of a program is the writer `NAME:SESSION`. A session without a name is `unnamed:SESSION`. Writes
without a session are shown as `unnamed`, and selected alone by `unnamed:0`.
"""

import json
import os
import pty
import re
import shlex
import subprocess
import sys

import pytest

from neumann import Delete, Extend, Put
from neumann.backup.files.access import opened
from neumann.errors import BadInput
from neumann.format import command
from neumann.format.naming import ProgramRun, encode_naming, name_like
from neumann.offline.changes.filters import Filter
from neumann.offline.changes.log_window import HistoryQuery
from neumann.offline.changes.selection import RowSelection
from neumann.offline.changes.steps import timed_steps
from neumann.offline.changes.summary import summarize

NO_SESSION = 0
SCREEN_LINES = 24


def keys(changes):
    """Return the one-letter keys of the changes as one string."""
    return "".join(change.key for change in changes)


def test_programs_runs_and_sessions_without_a_name(log):
    first_run = log.open("job.py")
    second_run = log.open("job.py")
    nameless = log.open()
    thread_of_first_run = log.open("job.py", run=first_run)
    log.write(first_run, Put("t", "a", 1))
    log.write(second_run, Put("t", "b", 1))
    log.write(nameless, Put("t", "c", 1))
    log.write(NO_SESSION, Put("t", "d", 1))
    log.write(thread_of_first_run, Put("u", "e", 1))
    repo = log.repo()

    # Each change names its writer, and that name selects it.
    names = [f"job.py:{first_run}", f"job.py:{second_run}", f"unnamed:{nameless}", "unnamed"]
    assert [change.writer for change in repo.history("t")] == names
    assert [keys(repo.history(writer=name)) for name in names] == ["ae", "b", "c", "d"]
    assert keys(repo.history(writer=names[1:3])) == "bc"
    assert keys(repo.history("u", writer="job.py")) == "e"
    assert keys(repo.history("u", "e", writer="job.py")) == "e"
    assert repo.history("mistyped", writer="job.py").notes
    assert {change.writer for change in repo.diff(0)} == {None}

    # The name of a program with several runs gets a warning that lists them.
    [warning] = repo.history(writer="job.py").warnings
    assert names[0] in warning
    assert names[1] in warning
    assert not repo.history(writer=names[0]).warnings

    # An unknown name is refused, with the known ones.
    with pytest.raises(BadInput) as refusal:
        repo.history(writer="job")
    assert set(refusal.value.detail["writers"]) == set(names)
    assert "unnamed:0" in refusal.value.message


@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"writer": []},
        {"writer": 7},
        {"writer": "unnamed", "key": "a"},
        {"table": "t", "changed": "total"},
        {"table": "t", "changed": [], "only": "deleted"},
    ],
    ids=str,
)
def test_an_invalid_selection_is_refused(log, arguments):
    log.write(NO_SESSION, Put("t", "a", 1))
    with pytest.raises(BadInput):
        log.repo().history(**arguments)


def test_a_selection_of_all_tables_warns_of_the_permanent_rows_in_the_table_of_the_locks(log):
    job = log.open("job.py")
    holder = log.open("holder.py")
    start = log.write(NO_SESSION, Put("locks", "deleted", 1), Put("locks", "same", 1))

    # The job changes only rows in that table. One of its writes fails, and one changes no value.
    log.write(job, Delete("locks", "deleted", if_revision=start))
    log.write(job, Put("locks", "inserted", 1), Put("locks", "same", 1))
    log.write(job, Put("locks", "failed", 1, if_revision=start))

    # A real lock is renewed, and then deleted by hand.
    revision = log.write(holder, Put("locks", "real", {}, if_absent=True, expires_in=60))
    log.write(holder, Extend("locks", "real", revision, 60))
    log.write(holder, Delete("locks", "real"))
    repo = log.repo()

    def keys_in_warnings(changes):
        assert list(changes) == []
        return re.findall(r"'(\w+)'", " ".join(changes.warnings))

    assert keys_in_warnings(repo.diff(start)) == ["deleted", "inserted"]
    assert keys_in_warnings(repo.diff(start, prefix="i")) == ["inserted"]
    assert keys_in_warnings(repo.diff(start, tables=["t"])) == []
    assert keys_in_warnings(repo.history(writer="job.py")) == ["deleted", "inserted", "same"]
    assert keys_in_warnings(repo.history(writer="job.py", only="deleted")) == ["deleted"]
    assert keys_in_warnings(repo.history(writer="holder.py")) == []


def test_the_list_counts_attempts_and_the_summary_counts_changes(log, history):
    job = log.open("job.py")
    renewal = log.open("renew.py")
    revision = log.write(job, Put("t", "a", 1, expires_in=9000), Delete("u", "absent"))
    log.write(job, Put("t", "a", 2, if_absent=True))  # Its condition fails.
    log.write(renewal, Extend("t", "a", revision, 90_000))
    # Neither an expiry nor an invalid entry is listed.
    log.write(
        NO_SESSION, Delete("locks", "a"), Delete(command.EXPIRY_TABLE, command.expiry_key("locks", "a"))
    )
    log.append(command.encode(("not", "a", "command")))

    runs = map(json.loads, history("--format=json").out.splitlines())
    assert [(run["writer"], run["attempted_puts"], run["attempted_deletes"]) for run in runs] == [
        (f"job.py:{job}", {"t": 2}, {"u": 1}),
        (f"renew.py:{renewal}", {"t": 1}, {}),
    ]

    assert history("--writer=job.py", "--format=json").json["kind"] == "inserted"
    assert history("--writer=renew.py", "--changed=", "--format=json").json["kind"] == "updated"


def test_the_list_fits_a_screen_and_hides_no_rare_writer(log, history):
    def traffic():
        for _ in range(15):
            log.write(log.open("gunicorn"), *(Put(f"table{number}", "a", 1) for number in range(40)))
            log.write(log.open(), Put("table1", "a", 2))

    traffic()
    rare = {name: log.open(name) for name in ("offboard.py", None)}
    for session in rare.values():
        log.write(session, Delete("table1", "a"))
    traffic()

    text = history().out
    assert len(text.splitlines()) <= SCREEN_LINES
    assert all(f"{name or 'unnamed'}:{session} " in text for name, session in rare.items())
    assert history("--limit=2000").out.count("gunicorn:") == 2 * 15  # Each run of both calls of traffic().


@pytest.mark.parametrize(("workers", "rows"), [(8, 1), (30, 20)])
def test_a_script_without_a_name_is_listed_beside_workers_without_one(log, history, workers, rows):
    for _ in range(workers):
        log.write(log.open(), *(Put("t", str(number), 1) for number in range(rows)))
    script = log.open()
    log.write(script, Put("t", "0", 0))

    assert f"unnamed:{script} " in history().out


@pytest.mark.parametrize("name", ["job.py", None])
def test_a_window_that_misses_only_the_first_write_has_a_warning(log, name):
    session = log.open(name)
    first = log.write(session, Put("t", "a", 1))
    log.write(session, Put("t", "b", 1))
    writer = f"{name or 'unnamed'}:{session}"

    assert log.repo().history(writer=writer, since=first).warnings
    assert not log.repo().history(writer=writer, since=first - 1).warnings


def test_a_run_that_began_before_the_window(log, history):
    # The session, its name and its writes are in three segments.
    session = log.open()
    log.cluster.seal()
    log.append(encode_naming(session, ProgramRun("job.py", session)))
    log.cluster.seal()
    since, *_ = [log.write(session, Put("t", key, 1)) for key in "abc"]

    # The window misses the first write. The warning names a start that includes it.
    changes = log.repo().history(writer="job.py", since=since)
    assert keys(changes) == "bc"
    [earlier] = re.findall(r"--from (\d+)", *changes.warnings)
    assert keys(log.repo().history(writer="job.py", since=int(earlier))) == "abc"

    # The list marks the start of such a run with "<".
    assert re.search(r"<\d", history("t", "--from", since).out)
    assert not re.search(r"<\d", history("t").out)


def test_the_filters_for_changed_fields_and_deleted_rows(log):
    log.write(NO_SESSION, *(Put("t", key, {"x": 1, "active": key == "a"}) for key in "abc"))
    log.write(NO_SESSION, Put("t", "a", {"x": 2, "active": True}), Put("t", "b", {"x": 2}))
    log.write(NO_SESSION, Put("t", "c", {"x": 1, "active": False}))
    log.write(NO_SESSION, *(Delete("t", key) for key in "abc"))
    repo = log.repo()

    # `changed` selects the updates that changed exactly these fields.
    assert keys(repo.history("t", changed=["x"])) == "a"
    assert keys(repo.history("t", changed=["x", "active"])) == "b"
    assert keys(repo.history("t", changed=[])) == "c"
    assert keys(repo.history("t", changed=["active"])) == ""

    assert keys(repo.history("t", only="deleted", where={"active": False})) == "c"
    assert keys(repo.history("t", only="inserted", where={"active": False})) == "bc"


@pytest.mark.integration
@pytest.mark.parametrize(
    "words",
    [
        ["t"],
        ["--writer=a b"],
        ["--writer=unnamed"],
        ["--writer=a b:RUN", "--writer=unnamed:0"],
        ["t", "--where", "x=0"],
    ],
    ids=str,
)
def test_the_command_of_a_line_selects_what_the_line_counts(log, history, words):
    # Five writers update 36 rows, in groups that differ in their values and changed fields.
    sessions = [log.open("a b"), log.open("a b"), log.open(), NO_SESSION, log.open("http/curl@ops")]
    words = [word.replace("RUN", str(sessions[0])) for word in words]
    log.write(NO_SESSION, *(Put("t", str(number), {"x": 1, "y": 1}) for number in range(36)))
    for number in range(36):
        value = {"x": 0 if number < 30 else 5, "y": 1 if number % 3 else 2}
        log.write(sessions[number % 5], Put("t", str(number), value), Put("u", "a", number))

    # Each line of the summary has a count and a revert command. `history` takes the same options.
    lines = re.findall(r"Z +(\d+) +--from .*\n +neumann-admin revert (.*)", history(*words, "--limit=99").out)
    assert lines
    selected = []
    for count, options in lines:
        changes = history(*shlex.split(options.replace("--table ", "")), "--format=json").out.splitlines()
        assert len(changes) == int(count)
        selected += changes

    # Together, the commands select each change once.
    assert sorted(selected) == sorted(history(*words, "--format=json").out.splitlines())


@pytest.mark.parametrize("fault", ["expired", "corrupt"])
def test_a_session_whose_name_is_lost_is_selected_by_its_number(log, fault):
    # The segment with the session's name is lost, but the session continues after the next backup.
    old_session = log.cluster.session = log.open("job.py")
    log.cluster.snapshot(f"{log.location}/snapshots")
    [segment] = (log.location / "wal").glob("*.wal")
    since = log.cluster.snapshot(f"{log.location}/snapshots").point.index
    if fault == "expired":
        segment.unlink()
    else:
        segment.write_bytes(segment.read_bytes().replace(b"job.py", b"bad.py"))
    log.write(old_session, Put("t", "a", 1))
    log.write(log.open("job.py"), Put("t", "b", 1))

    # The name selects only the newer run, and a warning gives the older session's number.
    changes = log.repo().history(writer="job.py", since=since)
    assert keys(changes) == "b"
    assert f"unnamed:{old_session}" in changes.warnings[0]
    assert keys(log.repo().history(writer=f"unnamed:{old_session}", since=since)) == "a"

    with pytest.raises(BadInput) as refusal:
        log.repo().history(writer=f"job.py:{old_session}", since=since)
    assert f"--writer unnamed:{old_session}" in refusal.value.remedy


def test_each_pass_over_the_log_reports_its_progress(log):
    log.write(log.open("job.py"), Put("t", "a", 1))
    shares = {}
    steps = timed_steps(lambda title, done, total, _: shares.update({title: done / total}), interval_s=0)

    with opened(log.repo().location, "") as (env, files):
        summarize(env, files, HistoryQuery(RowSelection(None), Filter(writer="job.py")), steps)

    assert list(shares.values()) == [1, 1, 1]  # Each of the three passes ends at 100 %.


@pytest.mark.integration
@pytest.mark.parametrize("is_terminal", [True, False])
def test_the_command_shows_the_time_left(log, is_terminal):
    log.write(log.open("job.py"), Put("t", "a", 1))
    # This program shows its progress without the usual delay.
    program = (
        "from neumann.cli.changes import window; window._BAR_S = window._PROGRESS_LINE_S = 0;"
        "from neumann.cli.admin import main; main()"
    )
    words = sys.executable, "-c", program, "history", "--writer=job.py", "--repo", log.repo().location

    reader, writer = pty.openpty() if is_terminal else os.pipe()
    with open(reader, "rb", buffering=0) as errors, open(writer, "wb"):
        assert b" left" not in subprocess.check_output(words, stderr=writer)
        shown = errors.read(65536)

    assert b" left" in shown
    assert (b"\x1b[K" in shown) == is_terminal  # This sequence erases the line.


@pytest.mark.integration
def test_the_shell_gets_stored_text_as_it_is(log, history, tmp_path):
    field, value = "`touch a`'\\\n\x1b\u202e", "$(touch b)"
    for text in ("good", value):
        log.write(NO_SESSION, *(Put("t", key, {field: text}) for key in "ab"))

    # bash must pass on the printed field and value unchanged, and run none of the `touch` commands.
    [(condition, offered)] = re.findall(r"updated (.*)\n(.*)", history("t").out)
    words = subprocess.check_output(["bash", "-c", f"printf '%s\\0' {condition} {offered}"], cwd=tmp_path)
    assert {field, f'{field}="{value}"'} <= set(words.decode().split("\0"))
    assert not list(tmp_path.glob("[ab]"))


def test_unnamed_includes_the_http_clients_that_sent_no_name(log):
    names = "http/curl@10.0.0.7", "http/node@shop", "http/chosen", None
    for session, key in zip([NO_SESSION, *map(log.open, names)], "abcde", strict=True):
        log.write(session, Put("t", key, 1))

    changes = log.repo().history(writer="unnamed")

    [warning] = changes.warnings
    assert keys(changes) == "abc"
    assert names[0] in warning
    assert names[1] in warning
    assert keys(log.repo().history(writer="unnamed:0")) == "a"
    assert keys(log.repo().history(writer=names[0])) == "b"


@pytest.mark.integration
@pytest.mark.parametrize("text", ["--help", "--repo", "--", "-5", " ", "=a", "http/$(id)'!@fe80::1%eth0"])
def test_any_name_survives_its_printed_command(log, history, text):
    log.write(log.open(name_like(text)), Put("t", "a", 1))

    [options] = re.findall(r"revert .* --table t (.*)", history("t").out)
    words = subprocess.check_output(["bash", "-c", f"printf '%s\\n' {options}"], text=True).splitlines()

    assert history(*words, "--format=json").json["key"] == "a"
