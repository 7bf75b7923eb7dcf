"""`drill --textfile` replaces a file atomically, and writes directly to anything that is not a file.

No test names an entry of the machine's /dev, which a regression would let root replace. The same kinds of
entries are made in `tmp_path` instead.
"""

import os
import socket
import stat

import pytest

from neumann.errors import NotFound
from tests.support.months import Months

pytestmark = pytest.mark.integration

PASSED = "neumann_drill_success 1\n"
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root creates devices and other users' links")


@pytest.fixture(scope="module")
def repo(tmp_path_factory):
    months = Months(tmp_path_factory.mktemp("months"))
    months.pass_days(2)
    return months.path


@pytest.fixture
def drill(admin, repo):
    return lambda textfile: admin("drill", "--repo", repo, "--textfile", textfile)


@pytest.fixture
def pipe(tmp_path):
    """The path of a named pipe, and a descriptor that reads from it without waiting."""
    os.mkfifo(tmp_path / "pipe")
    reader = os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK)
    yield tmp_path / "pipe", reader
    os.close(reader)


@pytest.mark.parametrize("name", ["-", "/proc/self/fd/1"])
def test_standard_output_gets_only_the_metrics(drill, name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    ended = drill(name)

    assert ended.code == 0
    assert PASSED in ended.out
    assert all("neumann_drill_" in line for line in ended.out.splitlines())
    assert "RTO" in ended.err


def test_a_redirected_descriptor_keeps_its_link_and_the_other_output(drill, tmp_path):
    """Bug: root's drill replaced the link /dev/stdout or /dev/stderr with a regular file."""
    with open(tmp_path / "log", "wb", buffering=0) as log:
        os.set_inheritable(log.fileno(), True)  # as a shell passes it
        (tmp_path / "stderr").symlink_to(f"/proc/self/fd/{log.fileno()}")
        log.write(b"before\n")
        assert drill(tmp_path / "stderr").code == 0
        log.write(b"after\n")

    assert (tmp_path / "stderr").is_symlink()
    lines = (tmp_path / "log").read_text().splitlines(keepends=True)
    assert (lines[0], lines[-1]) == ("before\n", "after\n")
    assert PASSED in lines


def test_a_descriptor_may_be_a_socket_as_under_systemd(drill):
    writer, reader = socket.socketpair()
    with writer, reader:
        writer.set_inheritable(True)
        assert drill(f"/proc/self/fd/{writer.fileno()}").code == 0

        assert PASSED.encode() in reader.recv(4096)


def test_a_closed_descriptor_is_an_error(drill, tmp_path):
    (tmp_path / "closed").symlink_to("/proc/self/fd/999999")

    assert drill(tmp_path / "closed").code != 0
    assert (tmp_path / "closed").is_symlink()


def test_a_pipe_gets_the_metrics_of_a_failed_drill_too(admin, pipe, tmp_path):
    path, reader = pipe

    assert admin("drill", "--repo", tmp_path / "missing", "--textfile", path).code == NotFound.exit_code

    assert b"neumann_drill_success 0\n" in os.read(reader, 4096)


@as_root
def test_a_device_stays_a_device(drill, tmp_path):
    """Bug: root's drill replaced /dev/null with a regular file."""
    os.mknod(tmp_path / "null", stat.S_IFCHR | 0o666, os.stat(os.devnull).st_rdev)

    drill(tmp_path / "null")  # It fails where the file system is mounted with nodev.

    assert (tmp_path / "null").is_char_device()


@as_root
def test_another_users_link_is_replaced_and_not_followed(drill, pipe, tmp_path):
    path, reader = pipe
    metrics = tmp_path / "drill.prom"
    metrics.symlink_to(path)
    os.lchown(metrics, 4242, 4242)

    assert drill(metrics).code == 0

    assert os.read(reader, 4096) == b""
    assert PASSED in metrics.read_text()


def test_a_file_is_replaced_and_never_rewritten_in_place(drill, tmp_path):
    metrics = tmp_path / "drill.prom"
    metrics.write_text("old")

    with metrics.open() as scraper:
        assert drill(metrics).code == 0
        assert scraper.read() == "old"

    assert PASSED in metrics.read_text()
