"""The SSH backend copes with common client settings and restricted accounts.

`host` is an SSH server on loopback, which the name `backup` reaches. NEUMANN_SSH is the command that the
backend runs in place of `ssh`.
"""

import contextlib
import errno
import random
import shlex

import pytest

from neumann.backends import ssh, ssh_connections
from neumann.errors import Unavailable

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    "setting",
    [
        pytest.param("RequestTTY force", id="terminal"),
        pytest.param("RemoteCommand tmux", id="remote command"),
        pytest.param("PermitLocalCommand yes\nLocalCommand touch {path}/ran", id="local command"),
        pytest.param(
            "ExitOnForwardFailure yes\nLocalForward 127.0.0.1:{port} 127.0.0.1:{port}", id="port forwarding"
        ),
        pytest.param("SessionType none\nStdinNull yes", id="no session"),
        pytest.param("IgnoreUnknown UseKeychain\nUseKeychain yes", id="option of macOS"),
    ],
)
def test_interactive_settings_are_overridden(host, backends, tmp_path, monkeypatch, setting):
    (tmp_path / "config").write_text(host.config.read_text() + setting.format(path=tmp_path, port=host.port))
    monkeypatch.setenv("NEUMANN_SSH", f"ssh -F {tmp_path}/config")

    assert [*backends.backend(f"backup:{tmp_path}").list()] == ["config"]


def test_encrypted_uploads_need_no_new_login(host, backends, key_file, tmp_path, monkeypatch):
    # Each login appends one byte to this file.
    logins = tmp_path / "logins"
    script = f'echo >> {logins}; exec {host.environ["NEUMANN_SSH"]} "$@"'
    monkeypatch.setenv("NEUMANN_SSH", shlex.join(["sh", "-c", script, "ssh"]))
    (tmp_path / "repo").mkdir()
    backend = backends.repository(f"backup:{tmp_path}/repo", key_file)

    for size in (1, 10_000, 100_000, 9_000_000):
        data = random.Random(size).randbytes(size)
        backend.append(f"wal/{size}.part", data, 0)
        assert backend.read(f"wal/{size}.part").data == data

    assert len(logins.read_text()) == 2, "one shell and one sftp session"


def test_a_write_that_sftp_cannot_finish_keeps_its_cause(tmp_path, monkeypatch):
    # The "host" is a local shell with a limit on the size of files.
    script = 'trap "" XFSZ; ulimit -f 100; exec sh -c "${@: -1}"'
    monkeypatch.setenv("NEUMANN_SSH", shlex.join(["bash", "-c", script, "ssh"]))

    with contextlib.closing(ssh.SshBackend(f"host:{tmp_path}")) as backend, pytest.raises(OSError) as failed:
        backend.create("file", bytes(300_000))

    assert failed.value.errno == errno.EFBIG
    assert not [*tmp_path.iterdir()]


def test_an_sftp_only_account_is_named(host, tmp_path, monkeypatch):
    monkeypatch.setattr(ssh_connections, "_PAUSES_S", ())
    monkeypatch.setenv("NEUMANN_SSH", host.environ["NEUMANN_SSH"])
    keys = host.config.parent / "authorized_keys"
    original_keys = keys.read_text()
    keys.write_text(f'command="internal-sftp" {original_keys}')

    try:
        with pytest.raises(Unavailable, match="sftp-only"):
            ssh.SshBackend(f"backup:{tmp_path}").list()
    finally:
        keys.write_text(original_keys)
