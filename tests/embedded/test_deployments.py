"""A shared store through graceful reloads, refused opens, killed workers and scripts that run as root."""

import contextlib
import os
import shutil
import signal
import socket
import ssl
import sys
import tempfile
import threading
import time
import venv
from pathlib import Path

import pytest
import trustme

import neumann
import neumann.sync
from neumann.errors import ConfigError, InUse, NeumannError, RefusedByState, Unavailable, WrongHistory
from tests.embedded.driving import delete_under_node
from tests.support.apps import App, cluster_settings, is_running, node_pid
from tests.support.cluster import BIN, must
from tests.support.polling import wait_until
from tests.support.ports import free_ports
from tests.support.releases import check_out, create_at_level_3

pytestmark = pytest.mark.integration

NOBODY = 65534


def variable(name, value):
    return f"import os; os.environ[{name!r}] = {str(value)!r}"


def node_has(data, text, file="environ"):
    with contextlib.suppress(OSError):
        return str(text).encode() in Path(f"/proc/{node_pid(data)}/{file}").read_bytes()
    return False


def test_new_credentials_take_effect_when_the_old_workers_have_left(tmp_path):
    data = tmp_path / "data"

    def worker(key):
        return App(data, before=variable("AWS_ACCESS_KEY_ID", key), protect=tmp_path / "repo").opened()

    with worker("OLD") as old:
        first = node_pid(data)
        with worker("CRON") as job:
            job("db.close()")
        with worker("NEW") as new:
            new("db.put('t', 'before', 1)")
            assert node_pid(data) == first
            old("db.close()")
            assert new("db.get('t', 'before').value") == 1
            assert node_has(data, "AWS_ACCESS_KEY_ID=NEW")
            new("db.close()")


def test_a_job_without_credentials_leaves_the_restart_to_the_worker(tmp_path):
    data, settings = tmp_path / "data", {"protect": tmp_path / "repo"}
    with (
        App(data, before=variable("AWS_SECRET_ACCESS_KEY", "WORKER"), **settings).opened() as worker,
        App(
            data, before="import os; os.environ.pop('AWS_SECRET_ACCESS_KEY', '')", **settings
        ).opened() as job,
    ):
        worker.freeze()
        os.kill(node_pid(data), signal.SIGKILL)
        wait_until(lambda: not is_running(data), "the node process has ended")
        time.sleep(0.2)  # a head start for the job
        worker.process.send_signal(signal.SIGCONT)
        job("db.put('t', 'k', 1)")
        assert node_has(data, "AWS_SECRET_ACCESS_KEY=WORKER")
        job("db.close()")
        worker("db.close()")


def test_a_script_does_not_take_the_directory_while_the_node_restarts(tmp_path):
    with App(tmp_path, shared=True).opened() as worker:
        worker.freeze()
        os.kill(node_pid(tmp_path), signal.SIGKILL)
        wait_until(lambda: not is_running(tmp_path), "the node process has ended")
        threading.Timer(0.5, worker.process.send_signal, [signal.SIGCONT]).start()
        with neumann.sync.open(tmp_path) as script:
            script.put("t", "k", 1)
            assert worker("db.get('t', 'k').value") == 1
        worker("db.close()")


@pytest.mark.release
def test_a_rotated_credentials_file_takes_effect_after_the_old_worker_is_killed(tmp_path, monkeypatch):
    data, credentials = tmp_path / "data", tmp_path / "credentials"
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(credentials))
    credentials.write_text("old")
    with App(data, protect=tmp_path / "repo").opened() as old:
        first = node_pid(data)
        credentials.write_text("new")
        with neumann.sync.open(data, protect=tmp_path / "repo") as new:
            old.process.kill()
            wait_until(lambda: node_pid(data) not in (0, first), "the node is restarted")
            new.put("t", "k", 1)


def test_the_old_release_can_be_deleted_although_a_script_kept_its_node_running(tmp_path):
    data, release = tmp_path / "data", tmp_path / "release"
    venv.create(release, symlinks=True)
    before = f"import sys; sys.prefix, sys.executable = {str(release)!r}, {str(release / 'bin/python')!r}"
    with App(data, before=before, shared=True).opened() as old, neumann.sync.open(data):
        old("db.close()")
        assert node_has(data, release, "cmdline")
        first = node_pid(data)
        with neumann.sync.open(data, shared=True) as new:
            wait_until(lambda: node_pid(data) not in (0, first), "the node is restarted")
            shutil.rmtree(release)
            new.put("t", "k", 1)
            assert new.snapshot()["index"] > 0


def test_every_open_reads_the_certificates_again(tmp_path):
    authority, (port,) = trustme.CA(), free_ports(1)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    files = {f"tls_{name}_file": tmp_path / f"{name}.pem" for name in ("ca", "cert", "key")}
    settings = {"listen": f"127.0.0.1:{port}", "tls": "accept", **files}

    def issue():
        issued = authority.issue_cert("127.0.0.1", "embedded", common_name="embedded")
        issued.cert_chain_pems[0].write_to_path(files["tls_cert_file"])
        issued.private_key_pem.write_to_path(files["tls_key_file"])
        files["tls_key_file"].chmod(0o600)
        return files["tls_cert_file"].read_text()

    issue()
    with neumann.sync.open(tmp_path / "data", **settings):
        first, renewed = node_pid(tmp_path / "data"), issue()
        with neumann.sync.open(tmp_path / "data", **settings):
            assert ssl.get_server_certificate(("127.0.0.1", port)) == renewed
            assert node_pid(tmp_path / "data") == first


def test_every_open_reads_the_token_file_again(tmp_path):
    listen, token_file = f"127.0.0.1:{free_ports(1)[0]}", tmp_path / "token"
    token_file.touch(0o600)
    token_file.write_text("a" * 40)
    with neumann.sync.open(tmp_path / "data", listen=listen, token_file=token_file):
        token_file.write_text("b" * 40)
        neumann.sync.open(tmp_path / "data", listen=listen, token_file=token_file).close()
        with neumann.sync.connect(listen, token="b" * 40) as client:
            client.put("t", "k", 1)


def test_a_refused_open_leaves_the_node_running(tmp_path):
    data, listen = tmp_path / "data", f"127.0.0.1:{free_ports(1)[0]}"
    with neumann.sync.open(tmp_path / "other", protect=tmp_path / "repo") as other:
        other.put("t", "k", 0)
    with neumann.sync.open(data, listen=listen) as db, socket.create_server(("127.0.0.1", 0)) as taken:
        db.put("t", "k", 1)
        first = node_pid(data)
        for error, settings in (
            (Unavailable, {"listen": listen, "node_id": "typo"}),
            (InUse, {"listen": f"127.0.0.1:{taken.getsockname()[1]}"}),
            (ConfigError, {"listen": listen, "token_file": tmp_path / "missing"}),
            (WrongHistory, {"protect": tmp_path / "repo", "restore_if_missing": True}),
        ):
            with pytest.raises(error):
                neumann.sync.open(data, **settings)
            assert db.get("t", "k").value == 1
            assert node_pid(data) == first
        with neumann.sync.open(data, listen=listen, retain_entries=50_000):  # the node's own port is free
            assert node_pid(data) != first


@pytest.mark.release
def test_a_refused_open_leaves_a_member_running(tmp_path):
    settings = cluster_settings("a", "b")
    with App(tmp_path / "a", **settings["a"]) as a, App(tmp_path / "b", **settings["b"]) as b:
        a.opened(), b.opened()("db.put('t', 'k', 1)")
        first, elsewhere = node_pid(tmp_path / "a"), f"127.0.0.1:{free_ports(1)[0]}"
        with pytest.raises(ConfigError):
            neumann.sync.open(tmp_path / "a", node_id="a", listen=settings["a"]["listen"])
        peers = settings["a"]["peers"] | {"a": elsewhere}
        with pytest.raises(Unavailable):
            neumann.sync.open(tmp_path / "a", node_id="a", listen=elsewhere, peers=peers)
        assert a("db.get('t', 'k').value") == 1
        assert node_pid(tmp_path / "a") == first


@pytest.mark.parametrize(
    "ending",
    ["application killed", "node terminated", pytest.param("archive_command", marks=pytest.mark.release)],
)
def test_the_node_uploads_at_once(tmp_path, ending):
    data, repository, site = tmp_path / "data", tmp_path / "repo", tmp_path / "site"
    site.mkdir(), repository.mkdir()
    linger = "import neumann.embedded.control as control; control.LINGER_S = 3600"  # no upload by a stop
    (site / "sitecustomize.py").write_text(linger)
    settings = {"protect": repository, "upload_interval": "1h", "backup_every": 0}
    if ending == "archive_command":
        settings = {"shared": True, "archive_command": f"cp %p {repository}/%f"}

    def is_uploaded():
        with contextlib.suppress(FileNotFoundError):
            return any(b"the last" in path.read_bytes() for path in repository.rglob("*") if path.is_file())
        return False

    with App(data, before=variable("PYTHONPATH", site), **settings).opened() as app:
        pid = node_pid(data)
        try:
            app("db.put('t', 'first', 1), db.wait_protected(), db.put('t', 'the last', 1)")
            if ending == "node terminated":
                app.freeze()  # it must not restart the node
                os.kill(pid, signal.SIGTERM)
            else:
                app.process.terminate()
            wait_until(is_uploaded, "the last write is uploaded")
        finally:
            app.process.kill()
            if is_running(data):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)


def test_deleted_sockets_are_created_again_by_the_same_node(tmp_path):
    data = tmp_path / ("long" * 40)
    with neumann.sync.open(data, shared=True) as db:
        first, sockets = node_pid(data), [data / ".run" / name for name in ("rpc", "http", "control")]
        for number in range(2):  # before and after the HTTP server is loaded
            for path in sockets:
                path.unlink()
            wait_until(lambda: all(path.exists() for path in sockets), "the sockets are back")
            with neumann.sync.open(data, shared=True) as second:
                second.put("t", "k", number)
            must([BIN / "neumann-admin", "--data-dir", data, "cluster-status"])
            assert db.get("t", "k").value == number
            assert node_pid(data) == first
        delete_under_node(data, ".run")
        wait_until(lambda: node_pid(data) not in (0, first), "the node is restarted")
        assert db.get("t", "k").value == 1


@pytest.mark.parametrize("node", ["running", "killed"])
def test_an_empty_store_that_another_application_has_open_is_restored(tmp_path, node):
    data, repository = tmp_path / "data", tmp_path / "repo"
    with neumann.sync.open(tmp_path / "other", protect=repository) as other:
        other.put("t", "k", 1)
    with App(data, shared=True).opened() as app:
        if node == "killed":
            app.freeze()
            os.kill(node_pid(data), signal.SIGKILL)
        with neumann.sync.open(data, protect=repository, restore_if_missing=True) as new:
            assert new.get("t", "k").value == 1
            app.process.kill()


def test_a_store_that_another_worker_has_open_is_not_replaced(tmp_path):
    data = tmp_path / "data"
    settings = {"protect": str(tmp_path / "repo"), "restore_if_missing": True}
    with App(data, **settings).opened() as app:
        app("db.put('t', 'k', 1)")
        app("db.wait_protected()")
        app.freeze()
        os.kill(node_pid(data), signal.SIGKILL)
        with neumann.sync.open(tmp_path / "stray", **settings) as stray:
            stray.delete("t", "k")
        with neumann.sync.open(data, **settings) as new:
            assert new.get("t", "k").value == 1
            assert not list(data.glob("aside/*"))
            app.process.kill()


@pytest.mark.release
def test_beside_an_application_of_0_3_0(tmp_path):
    data, repository = tmp_path / "data", tmp_path / "repo"
    (tmp_path / "old").mkdir()
    before = f"import sys; sys.path.insert(0, {str(check_out(tmp_path / 'old', '0.3.0').directory)!r})"
    create_at_level_3(tmp_path / "other")
    with neumann.sync.open(tmp_path / "other", protect=repository) as other:
        other.put("t", "k", 1)
    with App(data, before=before, shared=True).opened() as old:
        first = node_pid(data)
        with pytest.raises(Unavailable):
            neumann.sync.open(data, shared=True, node_id="typo")
        assert old("db.get('t', 'k')") is None
        assert node_pid(data) == first
        with neumann.sync.open(data, shared=True):
            assert old("db.get('t', 'k')") is None
            assert node_pid(data) != first
        with neumann.sync.open(data, protect=repository, restore_if_missing=True) as new:
            assert new.get("t", "k").value == 1
        old("db.close()")


@pytest.fixture
def foreign():
    """A directory of another user, who could not enter `tmp_path`."""
    if os.geteuid() != 0:
        pytest.skip("needs root")
    with tempfile.TemporaryDirectory() as directory:
        os.chown(directory, NOBODY, NOBODY)
        yield Path(directory)
        wait_until(lambda: not is_running(directory), "the node process has stopped")


@pytest.mark.parametrize("settings", [{}, {"shared": False}, {"shared": True}, {"retain_entries": 50_000}])
def test_root_runs_no_node_in_the_directory_of_another_user(foreign, settings):
    with pytest.raises(RefusedByState) as raised:
        neumann.sync.open(foreign, **settings)
    assert raised.value.detail["owner"] == NOBODY
    assert not list(foreign.iterdir())


def test_a_store_that_root_has_created_stays_usable_in_any_directory(foreign):
    os.chown(foreign, 54_321, 54_321)  # as in a container, where the host's user has no account
    with neumann.sync.open(foreign) as db:
        db.put("t", "k", 1)
    os.chown(foreign, NOBODY, NOBODY)
    with neumann.sync.open(foreign) as db:
        assert db.get("t", "k").value == 1


def test_root_is_not_refused_where_its_files_get_the_directorys_owner(foreign):
    code = f"""
import ctypes, pwd, sys, tempfile, neumann
neumann.open(sys.argv[1] + '/new')  # imports, while this process may still read its files
ctypes.CDLL(None).setfsuid({NOBODY})  # what root_squash does
assert isinstance(neumann.open(sys.argv[1], shared=False), neumann.EmbeddedStore)
"""
    must([sys.executable, "-c", code, foreign])


def test_root_only_attaches_to_the_node_of_another_user(foreign):
    os.chown(foreign, 0, 0)
    with App(foreign, shared=True, retain_entries=50_000).opened() as service:
        # The user may not be able to run this interpreter, so the store changes its owner while it runs.
        for path in (foreign, *foreign.rglob("*")):
            with contextlib.suppress(FileNotFoundError):
                os.chown(path, NOBODY, NOBODY)
        first = node_pid(foreign)
        for settings in ({}, {"shared": True, "retain_entries": 50_000}):
            with neumann.sync.open(foreign, **settings) as script:
                script.put("t", "k", 1)
        with pytest.raises(RefusedByState):
            neumann.sync.open(foreign, shared=True, retain_entries=60_000)
        assert service("db.get('t', 'k').value") == 1
        assert node_pid(foreign) == first
        with neumann.sync.open(foreign, shared=True, retain_entries=50_000, timeout_s=0.5) as script:
            service.process.kill()
            service.process.wait()
            os.kill(first, signal.SIGKILL)
            with pytest.raises(NeumannError):
                script.get("t", "k")
            assert node_pid(foreign) == first


async def test_an_open_that_gets_no_thread_is_refused(tmp_path):
    store = neumann.open(tmp_path, shared=True)
    before = threading.stack_size(1 << 60)
    try:
        with pytest.raises(Unavailable):
            await store
    finally:
        threading.stack_size(before)
    assert not list(tmp_path.iterdir())


def test_a_new_client_reports_a_cluster_without_a_quorum(tmp_path):
    settings = cluster_settings("a", "b", "c")["a"]
    with (
        neumann.sync.open(tmp_path, wait_s=0, **settings),
        contextlib.closing(neumann.sync.connect(settings["listen"])) as client,
    ):
        assert client.status().verdict == "DOWN"


def test_an_open_without_file_descriptors_does_not_blame_the_directory(tmp_path):
    code = """
import asyncio, os, resource, sys, neumann

async def main():
    store = neumann.open(sys.argv[1], shared=True)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
    try:
        await store
    except neumann.NeumannError as error:
        print(error.code)

asyncio.run(main())
"""
    assert must([sys.executable, "-c", code, tmp_path]).strip() == Unavailable.code
