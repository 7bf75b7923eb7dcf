"""`neumann` reports its state to systemd, and gives each line in the journal a priority.

systemd receives notifications on the socket NOTIFY_SOCKET. It sets JOURNAL_STREAM to identify the journal's
stream, in which a prefix gives the priority: <2> critical, <3> error, <4> warning, <6> info. The campaign
`hosts` checks the same with a real systemd.
"""

import json
import logging
import os
import re
import socket
import subprocess

import pytest

from neumann.env import systemd
from neumann.errors import BadInput, InUse, NeumannError
from tests.support.cli import NEUMANN
from tests.support.cluster import Cluster, run
from tests.support.polling import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture
def notifications(tmp_path):
    """The socket on which systemd would receive the notifications."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.bind(str(tmp_path / "notify"))
        receiver.settimeout(60)
        yield receiver


def stream_id(file):
    """Return the value of JOURNAL_STREAM that identifies this file or descriptor."""
    stat = os.stat(file)
    return f"{stat.st_dev}:{stat.st_ino}"


@pytest.mark.release("procedures")
def test_systemd_learns_whether_a_node_serves(tmp_path, notifications):
    """Bug: `systemctl start` succeeded for a node that refused to run, and a node without a quorum looked
    like any other in `systemctl status`."""

    def wait_for(status):
        wait_until(lambda: notifications.recv(4096).decode().startswith(f"STATUS={status}"), status)

    launcher = ("env", f"NOTIFY_SOCKET={notifications.getsockname()}", NEUMANN)
    with Cluster(tmp_path) as cluster:
        n1, n2, n3 = cluster.members

        # Alone, n1 has started but does not serve.
        n1.start("--bootstrap", launcher=launcher)
        assert notifications.recv(4096) == b"READY=1"
        assert notifications.recv(4096).startswith(b"STATUS=not serving: ")

        # It serves with its peers, until it loses the quorum.
        cluster.start("--bootstrap")
        wait_for("serving")
        cluster.wait_voters(3)
        n2.kill()
        n3.kill()
        wait_for("not serving: ")

        assert n1.stop() == 0
        wait_for("not serving: a stop")

        # A start that is refused, because its port is taken, sends nothing.
        with socket.create_server((n1.host, n1.admin_port)):
            assert run([*launcher, "--config", n1.config]).code == InUse.exit_code
    notifications.setblocking(False)
    with pytest.raises(BlockingIOError):
        notifications.recv(4096)


def test_a_status_is_one_line_that_systemd_accepts(notifications):
    hostile_status = "a\nMAINPID=1 \udcff" + "\N{FLOPPY DISK}" * 5000

    systemd.Notifier(notifications.getsockname()).send_status(hostile_status)

    message = notifications.recv(100_000)
    assert len(message) < 4096
    assert len(message.decode().splitlines()) == 1


def test_the_journal_gets_the_priority_of_each_line(tmp_path):
    """Bug: `journalctl -p warning` showed none of the node's warnings."""
    with Cluster(tmp_path, ids=("n1",), sections={"log": {"format": "json"}}) as cluster:
        node = cluster["n1"]
        node.log.touch()
        cluster.start("--bootstrap", launcher=("env", f"JOURNAL_STREAM={stream_id(node.log)}", NEUMANN))
        # A change that needs a restart causes a warning.
        node.config.write_text(node.config.read_text().replace(f":{node.admin_port}", ":1"))
        assert node.must_request("POST", "/admin/reload")["needs_restart"]

    lines = re.findall(r"(?m)^(.*?)(\{.*)", node.log.read_text())
    assert {(prefix, json.loads(line)["level"]) for prefix, line in lines} == {
        ("<4>", "warning"),
        ("<6>", "info"),
    }


@pytest.mark.parametrize(
    ("journal", "prefix"),
    [
        pytest.param("errors", "<3>", id="stderr is the journal"),
        pytest.param(".", "", id="stderr is another file"),
    ],
)
def test_only_the_journal_gets_the_priority_of_a_refusal(tmp_path, journal, prefix):
    with (tmp_path / "errors").open("w") as errors:
        environ = {**os.environ, "JOURNAL_STREAM": stream_id(tmp_path / journal)}
        assert (
            subprocess.run([NEUMANN, "--unknown"], env=environ, stderr=errors).returncode
            == BadInput.exit_code
        )

    assert (tmp_path / "errors").read_text().startswith(f"{prefix}neumann: ")


def test_the_journal_gets_the_priority_of_a_crash(tmp_path):
    """Bug: `journalctl -p warning` did not show the traceback."""
    # This module shadows the real aiohttp, so that the server crashes at its start.
    (tmp_path / "aiohttp.py").write_text('raise ImportError("undefined symbol")')
    journal = tmp_path / "journal"
    with journal.open("w") as errors:
        environ = {**os.environ, "JOURNAL_STREAM": stream_id(journal), "PYTHONPATH": str(tmp_path)}
        command = [NEUMANN, "--node-id", "n1", "--data-dir", tmp_path / "data"]
        assert subprocess.run(command, env=environ, stderr=errors).returncode == NeumannError.exit_code

    assert "<2>ImportError: undefined symbol" in journal.read_text().splitlines()


def test_all_lines_of_a_traceback_have_its_priority(monkeypatch):
    monkeypatch.setenv("JOURNAL_STREAM", stream_id(2))  # Standard error.
    assert systemd.with_priority("Traceback\n  File", logging.ERROR) == "<3>Traceback\n<3>  File"
