"""`reload` and SIGHUP make a server read its configuration again: what changes, waits or is refused.

Most tests share one running `server`, and edit its configuration file. `online(*words)` runs `neumann-admin`
against it, and returns the exit `code`, the standard output `out` and the standard error `err`.
"""

import json
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from neumann.errors import ConfigError, OutcomeUnknown, Unauthorized
from tests.support.cli import Admin, Server
from tests.support.polling import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture
def online(online: Admin, server: Server) -> Iterator[Admin]:
    """The usual `online`, which also gives the server its original configuration back after the test."""
    before = server.config.read_text()
    yield online
    server.config.write_text(before)
    os.kill(server.process.pid, signal.SIGHUP)
    wait_until(lambda: online("reload").out == "nothing has changed\n")


def edit_config(server: Server, old: str, new: str) -> None:
    text = server.config.read_text()
    assert old in text
    server.config.write_text(text.replace(old, new))


def test_nothing_has_changed(online: Admin) -> None:
    ended = online("reload")
    assert ended.code == 0
    assert ended.out == "nothing has changed\n"


def test_archiving_continues_at_another_location(online: Admin, server: Server, tmp_path: Path) -> None:
    edit_config(server, f"cp %p {server.archive}/%f", f"cp %p {tmp_path}/%f")
    edit_config(server, "archive_timeout = 600", "archive_timeout = 0.2")

    reply = online("reload", "--format", "json").json

    assert [change["key"] for change in reply["changed"]] == [
        "[wal] archive_command",
        "[wal] archive_timeout",
    ]
    _, timeout_change = reply["changed"]
    assert timeout_change["running"] == 600.0
    assert timeout_change["given"] == 0.2
    assert reply["needs_restart"] == []

    assert online("put", "t", "k", "1").code == 0
    wait_until(lambda: bool(list(tmp_path.glob("*.wal"))))
    status = online("cluster-status", "--format", "json").json
    assert status["archive"]["command"] == "<hidden>"


def test_a_repaired_archive_command_is_tried_immediately(online: Admin, server: Server) -> None:
    edit_config(server, "cp %p", "false %p")
    assert online("reload").code == 0
    assert online("put", "t", "k", "2").code == 0
    assert online("archive-flush", "--timeout", "3").code == OutcomeUnknown.exit_code

    edit_config(server, "false %p", "cp %p")
    assert online("reload").code == 0
    assert online("archive-flush", "--timeout", "10").code == 0


def test_keys_that_need_a_restart_are_named_each_time(online: Admin, server: Server) -> None:
    edit_config(server, "heartbeat_ms = 20", "heartbeat_ms = 25")
    edit_config(server, "[raft]", "[store]\nscrub_bytes_per_s = 1000000\ncache_bytes_max = 1\n[raft]")

    first = online("reload", "--format", "json").json
    waiting = ["[raft] heartbeat_ms", "[store] cache_bytes_max"]
    assert [change["key"] for change in first["changed"]] == ["[store] scrub_bytes_per_s"]
    assert [change["key"] for change in first["needs_restart"]] == waiting

    # A second reload changes nothing, but names the waiting keys again.
    again = online("reload")
    assert again.out.splitlines()[0] == "needs a restart  [raft] heartbeat_ms  20 -> 25"
    assert "changed" not in again.out

    # The key that needs no restart is in effect.
    rate = online("verify-checksums", "--format", "json").json["bytes_per_s"]
    assert rate == 1_000_000


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        pytest.param(
            "archive_timeout = 600",
            "archive_timeout = 5\narchive_timeuot = 1",
            "archive_timeuot",
            id="unknown key",
        ),
        pytest.param(
            "archive_timeout = 600", "archive_timeout = -1", "archive_timeout", id="value out of range"
        ),
        pytest.param(
            "archive_timeout = 600",
            "archive_timeout = 5\narchive_lag_max_s = 2",
            "archive_lag_max_s",
            id="lag limit below the timeout",
        ),
        pytest.param(
            "archive_timeout = 600",
            "archive_timeout = 5\n[security]\ntoken_file = '/nowhere'",
            "token_file",
            id="missing token file",
        ),
        pytest.param("[wal]", "[wal", "not TOML", id="not TOML"),
    ],
)
def test_what_a_start_would_refuse_changes_nothing(
    online: Admin, server: Server, old: str, new: str, expected: str
) -> None:
    before = server.config.read_text()
    edit_config(server, old, new)

    # The command is refused in one line.
    refused = online("reload")
    assert refused.code == ConfigError.exit_code
    assert refused.out == ""
    assert expected in refused.err
    assert refused.err.count("\n") == 1

    # The signal is refused in the server's log.
    refusals = server.log.read_text().count("stays as it was")
    os.kill(server.process.pid, signal.SIGHUP)
    wait_until(lambda: server.log.read_text().count("stays as it was") > refusals)

    # Neither has applied anything.
    server.config.write_text(before)
    assert online("reload").out == "nothing has changed\n"

    # A missing file is refused too.
    server.config.rename(server.config.with_suffix(".away"))
    missing = online("reload")
    server.config.with_suffix(".away").rename(server.config)
    assert missing.code == ConfigError.exit_code
    assert "can't be read" in missing.err


def test_a_new_token_is_needed_immediately(online: Admin, server: Server, tmp_path: Path) -> None:
    """Bug: a new token in the same file was taken, but the response said that nothing had changed."""
    # Require a token.
    token = tmp_path / "token"
    token.write_text("first\n")
    with server.config.open("a") as file:
        file.write(f"\n[security]\ntoken_file = '{token}'\n")
    assert online("reload").code == 0
    assert online("stats").code == Unauthorized.exit_code
    assert online("stats", "--token-file", token).code == 0

    # Replace the token within its file.
    old_token = tmp_path / "old"
    old_token.write_text("first\n")
    token.write_text("second\n", encoding="utf-16")  # as PowerShell does
    changed = online("reload", "--token-file", old_token)
    assert changed.code == 0
    assert changed.out == f'changed          [security] token_file  what "{token}" holds\n'
    assert "second" not in server.log.read_text()

    assert online("reload", "--token-file", token).out == "nothing has changed\n"
    assert online("stats", "--token-file", old_token).code == Unauthorized.exit_code
    assert online("stats", "--token-file", token).code == 0


def test_a_signal_does_the_same(online: Admin, server: Server) -> None:
    with server.config.open("a") as file:
        file.write("\n[log]\nformat = 'json'\n[snapshot]\nkeep_newest = 5\n")

    os.kill(server.process.pid, signal.SIGHUP)
    wait_until(lambda: "keep_newest" in server.log.read_text())

    line = next(line for line in server.log.read_text().splitlines() if "keep_newest" in line)
    assert json.loads(line)["message"] == "[snapshot] keep_newest is 5 now, and was 3"
    assert online("put", "t", "k", "3").code == 0


def test_a_signal_while_it_starts_is_remembered(
    tmp_path: Path, program_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug: SIGHUP ended a server that was still starting, since the default action ends the process."""
    # This launcher edits the configuration and sends SIGHUP to itself, just before the node starts.
    program = program_dir / "neumann"
    program.write_text(
        f"""#!/usr/bin/env -S '{sys.executable}'
import os, signal
from neumann.cli import server
from neumann.node.node import Node

start = Node.start

async def signalled(*words, **named):
    with open(os.environ["CHANGES"], "a") as config:
        config.write("\\n[snapshot]\\nkeep_newest = 5\\n")
    os.kill(os.getpid(), signal.SIGHUP)
    return await start(*words, **named)

Node.start = signalled
server.main()
"""
    )
    program.chmod(0o755)
    starting = Server(tmp_path / "server")
    monkeypatch.setenv("CHANGES", str(starting.config))

    starting.start("--bootstrap", launcher=[program])
    try:
        wait_until(lambda: "keep_newest is 5 now" in starting.log.read_text())
    finally:
        assert starting.stop() == 0


def test_the_default_file_must_stay_readable(admin: Admin, tmp_path: Path, program_dir: Path) -> None:
    """Bug: without the file, a reload applied the defaults, which have no tokens and no `protect`."""
    node = Server(tmp_path / "server")
    token = tmp_path / "token"
    token.write_text("secret\n")
    node.config.write_text(f"{node.config.read_text()}\n[security]\ntoken_file = '{token}'\n")

    # This launcher makes the node's file the default one, in place of passing --config.
    program = program_dir / "neumann"
    program.write_text(
        f"""#!/usr/bin/env -S '{sys.executable}'
import sys
from neumann.cli import server, settings

settings.DEFAULT_PATH = sys.argv[2]
del sys.argv[1:3]  # --config FILE
server.main()
"""
    )
    program.chmod(0o755)

    node.start("--bootstrap", "--node-id", "n1", launcher=[program])
    try:
        node.config.unlink()
        assert admin("reload", "--admin", node.admin_url, "--token-file", token).code == ConfigError.exit_code
        assert admin("tables", "--admin", node.admin_url).code == Unauthorized.exit_code
        assert admin("tables", "--admin", node.admin_url, "--token-file", token).code == 0
    finally:
        assert node.stop() == 0
