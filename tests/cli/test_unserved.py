"""What each command does with --data-dir in each state of a store, and the way out of each refusal.

`admin(*words)` runs `neumann-admin` in this process. Every store here has what `fill` writes.
"""

import itertools
import os
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

import neumann.sync
from neumann.env import local
from neumann.env.disk import RealDisk
from neumann.env.local import was_shared
from neumann.env.lock import lock_holder
from neumann.errors import BadInput, ConditionFailed, NotFound, RefusedByState, Unavailable
from neumann.offline.past import open_snapshot
from tests.cli.unchanged import files_in
from tests.support.cli import Server
from tests.support.cluster import BIN, Cluster, run
from tests.support.ports import free_ports
from tests.support.repositories import created

pytestmark = pytest.mark.integration

NOBODY = 65534
UNAVAILABLE, REFUSED, NOT_FOUND = Unavailable.exit_code, RefusedByState.exit_code, NotFound.exit_code

READS = {
    "get": (("get", "t", "a"), '"first"'),
    "tables": (("tables",), "doomed"),
    "tables --counts": (("tables", "--counts", "--format=json"), '"rows": {"doomed": 1, "t": 2}'),
    "scan": (("scan", "t"), '"second"'),
    "stats": (("stats",), "total_entries"),
    "jobs": (("jobs", "--format=json"), '"failed": 1'),
    "jobs --failed": (("jobs", "--failed"), '"letter"'),
    "query": (("query", "SELECT value FROM t"), "second"),
    "export": (("export", "t"), '"second"'),
}
"""A name -> the command, and a part of its output."""
WRITES = (
    ("put", "t", "c", '"third"'),
    ("delete", "t", "a"),
    ("delete-all", "doomed", "--yes"),
    ("import", "rows.jsonl"),
    ("jobs", "mail", "--retry-all"),
    ("compact",),
    ("snapshot", "--no-wait"),
    ("backup", "--repo", "copies", "--init"),
)
QUESTIONS = (("status",), ("snapshot-list",), ("restore-point", "here", "--no-wait"))


def fill(db):
    """Write the tables `t` and `doomed`, and one failed job. Only the row t/a is in a snapshot."""
    db.put("t", "a", "first")
    db.snapshot()
    db.put("t", "b", "second")
    db.put("doomed", "k", 1)

    mail = db.queue("mail")
    mail.put("letter")
    with pytest.raises(KeyError), mail.take(attempts_max=1):
        raise KeyError


@pytest.fixture(autouse=True)
def in_own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("rows.jsonl").write_text('{"table": "t", "key": "d", "value": "imported"}\n')


@pytest.fixture
def stopped(tmp_path):
    """The directory of a script's store, after the script has ended."""
    with neumann.sync.open(tmp_path / "data") as db:
        fill(db)
    return tmp_path / "data"


# --- the states: each yields a data directory ----------------------------------------------------


@contextmanager
def embedded(root, *, is_running, **settings):
    with neumann.sync.open(root / "data", timeout_s=60, **settings) as db:
        fill(db)
        if is_running:
            yield root / "data"
    if not is_running:
        yield root / "data"


def protected(root, *, is_running):
    return embedded(root, is_running=is_running, protect=created(root / "repo"))


@contextmanager
def restored(root):
    with neumann.sync.open(root / "original") as db:
        fill(db)
        db.backup(created(root / "repo"))
    neumann.Repository(root / "repo").restore(root / "data", until="latest")
    yield root / "data"


@contextmanager
def stopped_server(root):
    server = Server(root / "server")
    with server.running("--bootstrap"), neumann.sync.connect(server.address) as db:
        fill(db)
    yield server.data


@contextmanager
def stopped_member(root):
    with Cluster(root) as cluster:
        cluster.start("--bootstrap")
        cluster.wait_voters(3)
    yield cluster.members[0].data


@contextmanager
def empty(root):
    (root / "data").mkdir()
    yield root / "data"


class Outcomes(NamedTuple):
    """The exit codes of the writes, of the questions, and of those reads that fail."""

    writes: int
    questions: int
    failed_reads: dict[str, int] = {}  # noqa: RUF012


ALL_WORK = Outcomes(writes=0, questions=0)
READS_AND_WRITES = Outcomes(writes=0, questions=UNAVAILABLE)
ONLY_READS = Outcomes(writes=UNAVAILABLE, questions=UNAVAILABLE)
MEMBER = ONLY_READS._replace(
    failed_reads=dict.fromkeys(READS, UNAVAILABLE)
    | dict.fromkeys(("get", "tables", "tables --counts", "query", "export"), REFUSED)
)
NO_STORE = ONLY_READS._replace(
    failed_reads=dict.fromkeys(READS, UNAVAILABLE) | dict.fromkeys(("query", "export"), NOT_FOUND)
)

STATES = {
    "in-process, running": (lambda root: embedded(root, is_running=True), ONLY_READS),
    "in-process, stopped": (lambda root: embedded(root, is_running=False), READS_AND_WRITES),
    "shared, running": (lambda root: embedded(root, is_running=True, shared=True), ALL_WORK),
    "shared, stopped": (lambda root: embedded(root, is_running=False, shared=True), READS_AND_WRITES),
    "restored, stopped": (restored, READS_AND_WRITES),
    "protected, running": (lambda root: protected(root, is_running=True), ALL_WORK),
    "protected, stopped": (lambda root: protected(root, is_running=False), ONLY_READS),
    "server, stopped": (stopped_server, ONLY_READS),
    "member, stopped": (stopped_member, MEMBER),
    "no store": (empty, NO_STORE),
}
CHEAP_STATES = {"in-process, running", "protected, stopped", "no store"}


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "state",
    [pytest.param(name, marks=() if name in CHEAP_STATES else pytest.mark.release) for name in STATES],
)
def test_every_command_in_every_state(admin, tmp_path, state):
    arrange, expected = STATES[state]
    with arrange(tmp_path) as data:
        before = files_in(data)
        has_been_shared = was_shared(str(data))

        for name, (words, shown) in READS.items():
            ended = admin(*words, "--data-dir", data)
            assert ended.code == expected.failed_reads.get(name, 0), (name, ended.err)
            assert ended.out == "" if ended.code else shown in ended.out, name

        for words in QUESTIONS:
            ended = admin(*words, "--data-dir", data)
            assert ended.code == expected.questions, (words, ended.err)
        if expected.questions and "running" not in state:  # A running node changes its own files.
            assert files_in(data) == before

        for words in WRITES:
            ended = admin(*words, "--data-dir", data)
            assert ended.code == expected.writes, (words, ended.err)

        if expected.writes:
            assert "running" in state or files_in(data) == before
            assert not (tmp_path / "copies").exists()
        else:
            assert_written(data, tmp_path / "copies")
            assert was_shared(str(data)) == has_been_shared


def assert_written(data, backups):
    """Check that the store, and its only backup, show the effects of WRITES."""
    rows = {"b": "second", "c": "third", "d": "imported"}
    with neumann.sync.open(data) as db:
        assert {row.key: row.value for row in db.scan("t")} == rows
        assert db.count("doomed") == 0
        assert db.queue("mail").counts().waiting == 1

    [backup] = backups.glob("snapshots/[0-9]*")
    state = open_snapshot(RealDisk(), str(backup))
    assert {row.key: row.value for row in state.scan("t")} == rows


# --- reading -------------------------------------------------------------------------------------


def test_the_files_give_the_output_of_the_node(admin, tmp_path):
    options = "--data-dir", tmp_path / "data"
    commands = [
        ("tables", "--counts"),
        ("scan", "a/b ü", "--reverse", "--limit", 2, "--stop", "z", "--format=json"),
        ("scan", "a/b ü", "--prefix", "b"),
        ("get", "a/b ü", "bytes", "--format=json"),
        ("jobs", "--failed"),
    ]
    with neumann.sync.open(tmp_path / "data", shared=True) as db:
        fill(db)
        for key, value in {"bytes": b"\xff", "float": float("inf"), "map": {1: None}, "z": 0}.items():
            db.put("a/b ü", key, value, expires_in=3600)
        from_node = [admin(*words, *options).out for words in commands]
        node_stats = admin("stats", "--format=json", *options).json

    assert all(from_node)
    assert [admin(*words, *options).out for words in commands] == from_node

    stats = admin("stats", "--format=json", *options).json
    assert list(stats) == list(node_stats)
    for name in ("total_entries", "content_digest", "snapshot_index", "tables", "store_bytes", "node_id"):
        assert stats[name] == node_stats[name], name

    own, internal = (part.splitlines()[1:] for part in from_node[0].split("\n\n"))
    assert [line.rsplit(maxsplit=1) for line in own] == [["a/b ü", "4"], ["doomed", "1"], ["t", "2"]]
    assert ["neumann_expiry", "4"] in [line.split() for line in internal]


# --- writing -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("words", "code"),
    [
        (("put", "t", "k", "unquoted"), BadInput.exit_code),
        (("put", "t", "k", "1", "--if-absent", "--if-revision", 1), BadInput.exit_code),
        (("delete-all", "t"), BadInput.exit_code),
        (("delete-all", "absent"), 0),
        (("import", "rows.jsonl", "--dry-run"), 0),
        (("jobs", "mail", "--discard-all"), BadInput.exit_code),
        (("jobs", "mail", "--retry", "mistyped"), ConditionFailed.exit_code),
        (("backup",), BadInput.exit_code),
    ],
    ids=lambda value: " ".join(map(str, value)) if isinstance(value, tuple) else "",
)
def test_the_store_is_not_opened_for_bad_input_or_before_a_confirmation(admin, stopped, words, code):
    before = files_in(stopped)

    assert admin(*words, "--data-dir", stopped).code == code
    assert files_in(stopped) == before


def test_a_snapshot_is_finished_before_the_command_closes_the_store(admin, stopped):
    assert admin("snapshot", "--no-wait", "--data-dir", stopped).code == 0

    assert not lock_holder(str(stopped / "lock"))
    assert admin("export", "doomed", "--snapshot", stopped).json["key"] == "k"


def test_an_import_that_was_refused_does_not_advise_a_repetition(admin):
    """Bug: it printed "0 rows written; run it again for the rest" before the error."""
    refused = admin("import", "rows.jsonl", "--data-dir", "mistyped")

    assert refused.code == UNAVAILABLE
    assert "run it again" not in refused.out + refused.err


def test_an_import_outlasts_a_replacement_of_its_node_process(admin, stopped, monkeypatch):
    """An application that starts replaces that process, whose socket refuses connections meanwhile."""
    connect = local.connect
    requests = itertools.count()

    def refuse_second_request(data_dir, name=local.RPC):
        if name == local.HTTP and next(requests) == 1:
            raise ConnectionRefusedError
        return connect(data_dir, name)

    monkeypatch.setattr(local, "connect", refuse_second_request)

    assert admin("import", "rows.jsonl", "--data-dir", stopped).code == 0
    assert next(requests) > 2
    assert admin("get", "t", "d", "--data-dir", stopped).json == "imported"


@pytest.mark.release
@pytest.mark.timeout(600)
def test_concurrent_commands_all_succeed(stopped):
    """Each writer starts, joins or outlasts the node process of the others. Readers run beside them."""

    def write_and_read(number):
        command = BIN / "neumann-admin", "--data-dir", stopped, "--timeout", "300"
        written = run([*command, "put", "numbers", str(number), str(number)], timeout_s=300)
        read = run([*command, "get", "numbers", str(number)], timeout_s=300)
        return written.code, written.err + read.err, read.out.strip()

    with ThreadPoolExecutor(4) as pool:
        outcomes = list(pool.map(write_and_read, range(12)))

    assert outcomes == [(0, "", str(number)) for number in range(12)]


# --- the ways out of the refusals ----------------------------------------------------------------


def put(admin, *options):
    return admin("put", "t", "c", '"third"', *options)


def test_a_program_that_holds_the_store_can_share_it(admin, stopped):
    with neumann.sync.open(stopped):
        refused = put(admin, "--data-dir", stopped)
    assert f"process {os.getpid()}" in refused.err
    assert "shared=True" in refused.err

    with neumann.sync.open(stopped, shared=True) as db:
        assert put(admin, "--data-dir", stopped).code == 0
        assert db.get("t", "c").value == "third"


def test_a_holder_that_the_check_cannot_see_is_refused_too(admin, stopped, monkeypatch):
    monkeypatch.setattr("neumann.offline.tools.script_access.lock_holder", lambda _: 0)  # as on macOS

    with neumann.sync.open(stopped) as db:
        refused = put(admin, "--data-dir", stopped)

        assert refused.code == UNAVAILABLE
        assert "shared=True" in refused.err
        assert db.get("t", "c") is None


def test_a_pause_that_has_outlasted_the_application_can_be_ended(admin, stopped):
    with neumann.sync.open(stopped, shared=True):
        assert admin("pause-writes", "--data-dir", stopped).code == 0
    assert f"resume-writes --data-dir {stopped}" in put(admin, "--data-dir", stopped).err

    assert admin("resume-writes", "--data-dir", stopped).code == 0
    assert put(admin, "--data-dir", stopped).code == 0


def test_a_higher_limit_applies_once_the_application_runs(admin, stopped):
    words = "put", "t", "k" * 1500, "1", "--data-dir", stopped

    refused = admin(*words)
    assert refused.code == BadInput.exit_code
    assert "shared=True" in refused.err

    with neumann.sync.open(stopped, shared=True, key_bytes_max=2000):
        assert admin(*words).code == 0


def test_a_copy_of_a_protected_store_can_end_its_protection(admin, tmp_path):
    with protected(tmp_path, is_running=False) as data:
        assert 'archive_stop("unprotected")' in put(admin, "--data-dir", data).err

    with neumann.sync.open(data) as db:
        db.archive_stop("unprotected")
    assert put(admin, "--data-dir", data).code == 0


def test_a_store_with_a_port_takes_the_write_once_its_application_runs(admin, tmp_path):
    listen = "127.0.0.1:{}".format(*free_ports(1))
    with embedded(tmp_path, is_running=False, listen=listen) as data:
        assert "start its application" in put(admin, "--data-dir", data).err

    with neumann.sync.open(data, listen=listen):
        assert put(admin, "--data-dir", data).code == 0


@pytest.mark.release
def test_a_server_takes_the_write_at_its_port(admin, tmp_path):
    server = Server(tmp_path / "server")
    configured = "--data-dir", server.data, "--config", server.config

    # The directory stands for the server's port only together with its configuration.
    with server.running("--bootstrap"):
        assert "--admin URL" in put(admin, "--data-dir", server.data).err
        assert put(admin, "--admin", server.admin_url).code == 0
        assert put(admin, *configured).code == 0

    assert "start its server" in put(admin, *configured).err
    assert admin("get", "t", "c", *configured).json == "third"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a store to another user")
def test_root_reads_another_users_store_but_is_told_to_write_as_that_user(admin):
    with tempfile.TemporaryDirectory() as directory:  # That user could not enter `tmp_path`.
        data = Path(directory)
        with neumann.sync.open(data) as db:
            fill(db)
        for path in (data, *data.rglob("*")):
            os.chown(path, NOBODY, NOBODY, follow_symlinks=False)
        before = files_in(data)

        refused = put(admin, "--data-dir", data)

        assert refused.code == UNAVAILABLE
        assert f"sudo -u '#{NOBODY}'" in refused.err
        assert admin("get", "t", "a", "--data-dir", data).json == "first"
        assert files_in(data) == before
