"""`history` warns if the log before its start may have more changes, and prints a command that shows them.

By default, the history of a table or a writer covers only the recent log. The fixture `log` writes entries
directly into a repository: `log.open(name)` opens a session of a program, and `log.write(session, ...)`
writes a batch, without a session if that is 0. `history(*words)` runs `neumann-admin history` on it.
"""

import json
import re
import shlex
import time
from decimal import Decimal

import pytest

import neumann.sync
from neumann import Put
from tests.support.histories import SECOND, segment_files


@pytest.fixture
def runs(log):
    """The sessions of a job that zeroed row a 250 hours ago, b 30 hours ago and c 2 hours ago.

    A backup follows each run. The table's name, "-t", looks like an option.
    """
    runs = []
    for hours_ago, key in ((250, "a"), (30, "b"), (2, "c")):
        log.cluster.now_ns = time.time_ns() - hours_ago * 3600 * SECOND
        log.write(0, Put("-t", key, {"x": 1}))
        runs.append(log.open("job.py"))
        log.write(runs[-1], Put("-t", key, {"x": 0, "state": "a b"}))
        log.cluster.snapshot(f"{log.location}/snapshots")
    return runs


def keys_from_advice(admin, warning):
    """Run the `history` command at the end of a warning, and return the keys of its changes as one string."""
    command, *words = shlex.split(warning.rpartition("neumann-admin ")[2])
    assert command == "history"

    ended = admin(command, "--format=json", *words)
    assert ended.code == 0, ended.err
    return "".join(json.loads(line)["key"] for line in ended.out.splitlines())


@pytest.mark.parametrize(
    "selection",
    [
        {"writer": "job.py"},
        {"writer": "unnamed:0", "only": "inserted"},
        {"table": "-t", "where": {"x": Decimal("0.00"), "state": "a b"}},
        {"table": "-t", "changed": ["x", "state"]},
    ],
    ids=str,
)
def test_the_default_start_warns_of_earlier_nights(admin, log, runs, selection):
    [warning] = log.repo().history(**selection).warnings

    assert keys_from_advice(admin, warning) == "abc"
    assert not log.repo().history(**selection, since="1 day ago").warnings


def test_the_command_warns_for_a_field_but_not_for_a_table_or_a_new_run(admin, history, runs):
    assert keys_from_advice(admin, history("--field=x", "--", "-t").err) == "abc"
    assert not history("--", "-t").err
    assert not history(f"--writer=job.py:{runs[-1]}").err


def test_a_revert_in_python_warns_if_it_selects_a_field(log, runs, tmp_path):
    repo = log.repo()
    changes = repo.history("-t", only="updated")
    repo.restore(tmp_path / "data", node_id="n1", until="latest")

    with neumann.sync.open(tmp_path / "data", timeout_s=60) as db:
        assert not db.revert(changes, confirm=False).warnings
        [warning] = db.revert(changes, fields=["x"], confirm=False).warnings
    assert "--from 0" in warning


def test_an_old_run_is_refused_with_the_command_that_finds_it(admin, log, runs):
    refusal = admin("history", f"--writer=job.py:{runs[1]}", "--repo", log.repo().location)
    assert keys_from_advice(admin, refusal.err) == "b"


@pytest.mark.parametrize("fault", ["expired", "corrupt"])
def test_bad_old_log_does_not_stop_a_repair(admin, log, runs, fault):
    oldest = segment_files(log.cluster.archive)[0]
    if fault == "expired":
        oldest.unlink()
    else:
        oldest.write_bytes(bytes(oldest.stat().st_size))

    [warning] = log.repo().history(writer="job.py").warnings
    assert keys_from_advice(admin, warning) == "bc"


def test_the_advice_ends_before_a_gap(admin, log):
    for key in "abc":
        log.write(0, Put("t", key, 1))
        log.cluster.snapshot(f"{log.location}/snapshots")
    segment_files(log.cluster.archive)[1].unlink()

    [warning] = log.repo().history(writer="unnamed").warnings
    assert keys_from_advice(admin, warning) == "a"


def test_two_bounds_get_no_advice_of_an_earlier_start(log, history):
    session = log.open("shop.py")
    since = log.write(session, Put("t", "a", 1))
    until = log.write(session, Put("t", "b", 1))

    assert not log.repo().history(writer="shop.py", since=since, until=until).warnings
    for words in (["--to", until], ["--to", until, "t"], ["--to=latest", "--writer=shop.py"]):
        ended = history("--from", since, *words)
        assert not ended.err
        assert not re.search(rf"--from(?! {since} )", ended.out), "it offers another start"


def test_a_young_store_logs_no_warning(log, caplog):
    log.write(log.open("job.py"), Put("t", "a", 1))
    assert not log.repo().history(writer="job.py").warnings
    assert not [record for record in caplog.records if record.levelname == "WARNING"]
