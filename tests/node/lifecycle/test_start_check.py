"""A single server compares its data directory with its repository before it starts.

tests/embedded/test_leftover.py and test_old_images.py have the rules of that comparison.
"""

import shlex
import shutil

import pytest

import neumann
from neumann.backends.router import Backends
from neumann.backup.files import writer_record
from neumann.env.disk import RealDisk
from neumann.errors import RefusedByState, Unavailable, WrongHistory
from tests.support.cli import run_admin
from tests.support.cluster import BIN, Cluster, run
from tests.support.polling import wait_until

pytestmark = pytest.mark.integration


def configure(server, repository, **backup):
    server.write_config({}, {"backup": {"protect": str(repository), **backup}})


def start(server, *flags):
    """Run the server in the foreground, which returns only if it is refused or merely explains its start."""
    return run([BIN / "neumann", "--config", server.config, *flags], server.environ, timeout_s=60)


@pytest.fixture
def cluster(tmp_path):
    """A stopped server with the balance 100, which is protected in `repo`."""
    neumann.Repository(tmp_path / "repo").create()
    with Cluster(tmp_path, ["n1"]) as cluster:
        configure(cluster["n1"], tmp_path / "repo")
        cluster.start("--bootstrap")
        cluster["n1"].must_request("PUT", "/kv/t/balance", 100)
        cluster.stop()
        yield cluster


@pytest.mark.costly("data loss")
def test_a_server_on_an_old_image_is_refused_until_the_printed_restore(cluster, tmp_path, monkeypatch):
    """Bug: it served a balance that had been changed since, although its repository showed that."""
    server = cluster["n1"]
    shutil.copytree(server.data, tmp_path / "image")
    cluster.start()
    server.must_request("PUT", "/kv/t/balance", 0)
    cluster.stop()
    shutil.rmtree(server.data)
    (tmp_path / "image").rename(server.data)

    assert "start: refuse" in start(server, "--explain-start").out
    refused = start(server)
    assert refused.code == RefusedByState.exit_code, refused.err

    program, *words = shlex.split(refused.err.partition("run: ")[2].splitlines()[0])
    assert program == "neumann-admin"
    restored = run_admin(words, {}, monkeypatch)
    assert restored.code == 0, restored.err
    cluster.start()
    assert server.must_request("GET", "/kv/t/balance") == 0


@pytest.mark.release("procedures")
def test_a_server_starts_without_its_repository_unless_it_has_restore_if_missing(cluster, tmp_path):
    server = cluster["n1"]
    (tmp_path / "repo").rename(tmp_path / "unmounted")

    configure(server, tmp_path / "repo", restore_if_missing=True)
    assert start(server).code == Unavailable.exit_code

    configure(server, tmp_path / "repo")
    cluster.start()
    assert server.must_request("GET", "/kv/t/balance") == 100
    (tmp_path / "unmounted").rename(tmp_path / "repo")  # The stop would wait for it.


@pytest.mark.release("procedures")
def test_a_replaced_server_fails_every_health_check(cluster, tmp_path):
    """Bug: it refused all writes but looked healthy, so no platform restarted it after its successor died."""
    server = cluster["n1"]
    cluster.start()

    # Another instance takes the record, and dies.
    backend = Backends(RealDisk()).repository(str(tmp_path / "repo"), "")
    reading = writer_record.read(backend)
    assert writer_record.replace(backend, reading, writer_record.Record(reading.record.number + 1, "other"))

    wait_until(lambda: server.request("GET", "/health/live")[0] == 503, "the server has noticed that")
    for route in ("/health", "/health/ready", "/health/ready?serving=true"):
        assert server.request("GET", route)[0] == 503, route
    assert server.request("GET", "/kv/t/balance")[0] == WrongHistory.http_status
    assert server.must_request("GET", "/kv/t/balance?stale=true") == 100
