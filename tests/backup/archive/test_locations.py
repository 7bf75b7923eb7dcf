"""Reading an archive by path, and wal-push, on a directory, a host over ssh and an object store.

The host is a real sshd and the store a real S3 server, both on loopback.
"""

from __future__ import annotations

import contextlib
import os
import random
import shlex
import socket
import subprocess
import sys
import time
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from neumann.backends.base import Backend
from neumann.backends.router import Backends
from neumann.backup.archive.push import PushResult, push
from neumann.backup.archive.sources import directory, source
from neumann.backup.restorable.survey import survey
from neumann.env.disk import RealDisk
from neumann.errors import (
    BadInput,
    Corrupt,
    DiskFull,
    NeumannError,
    NotFound,
    RefusedByState,
    Unavailable,
    WrongHistory,
)
from tests.backup.archive.refusals import raises_with
from tests.support import remotes
from tests.support.pushing import make_node

pytestmark = pytest.mark.integration

DISK = RealDisk()


@dataclass
class Ground:
    """A place of one kind. `put` writes there from outside."""

    kind: str
    places: Backends
    root: str
    put: Callable[[str, bytes], None]

    def destination(self, part: str = "wal") -> Backend:
        return self.places.backend(f"{self.root}/{part}")

    def contents(self, part: str = "wal") -> dict[str, bytes]:
        place = f"{self.root}/{part}"
        return {name: self.read(f"{part}/{name}") for name in self.places.list(place)}

    def read(self, name: str) -> bytes:
        file = self.places.open(f"{self.root}/{name}")
        try:
            return file.pread(file.size(), 0)
        finally:
            file.close()


@pytest.fixture(params=["directory", "host", "store"])
def ground(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Ground]:
    """A place of each kind, with an empty `wal`."""
    monkeypatch.setattr("neumann.backends.ssh_connections._PAUSES_S", (0.01,))
    monkeypatch.setattr("neumann.backends.s3._TRIES", 1)
    places = Backends(DISK)
    kind = request.param

    def write(name: str, data: bytes) -> None:
        path = tmp_path / "there" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)

    (tmp_path / "there" / "wal").mkdir(parents=True)
    if kind == "directory":
        yield Ground(kind, places, f"{tmp_path}/there", write)
    elif kind == "host":
        host = request.getfixturevalue("host")
        monkeypatch.setenv("NEUMANN_SSH", host.environ["NEUMANN_SSH"])
        yield Ground(kind, places, f"backup:{tmp_path}/there", write)
    else:
        for name, value in request.getfixturevalue("bucket").environ.items():
            monkeypatch.setenv(name, value)
        root = f"s3://{remotes.BUCKET}/{uuid.uuid4()}"
        yield Ground(kind, places, root, places.backend(root).write)
    places.close()


# --- reading -------------------------------------------------------------------------------------


def test_a_missing_file_is_not_found_and_nothing_else(ground: Ground) -> None:
    ground.put("wal/file", b"1")
    for name in ("wal/nothing", "nothing", "nothing/below"):
        assert not ground.places.exists(f"{ground.root}/{name}")
        assert ground.places.list(f"{ground.root}/{name}") == []
        for ask in (ground.places.open, ground.places.stat):
            with pytest.raises(FileNotFoundError):
                ask(f"{ground.root}/{name}")
        with pytest.raises(NotFound):
            directory(ground.places, f"{ground.root}/{name}", "--wal-dir")
    assert ground.places.exists(f"{ground.root}/wal/file")
    assert ground.places.exists(f"{ground.root}/wal")
    with raises_with(BadInput, kind="file"):
        directory(ground.places, f"{ground.root}/wal/file", "--wal-dir")


def test_something_that_is_no_file_is_not_waited_for(ground: Ground, tmp_path: Path) -> None:
    """Opening a FIFO waited for ever, and a directory in a store was taken for an empty file."""
    ground.put("wal/below/x", b"1")
    kinds = {"below": "directory"}
    if ground.kind != "store":
        os.mkfifo(tmp_path / "there/wal/fifo")
        with socket.socket(socket.AF_UNIX) as made, contextlib.chdir(tmp_path / "there/wal"):
            made.bind("socket")
        (tmp_path / "there/wal/null").symlink_to("/dev/null")
        kinds |= {"fifo": "FIFO", "socket": "socket", "null": "device"}
    for _ in ("asked for alone", "listed before"):
        for name, kind in kinds.items():
            path = f"{ground.root}/wal/{name}"
            assert ground.places.stat(path).kind == kind
            with pytest.raises(Corrupt, match=f"{name}: is a {kind}, and no file"):
                ground.places.open(path)
            with pytest.raises(Corrupt, match="and no file"):
                ground.destination().open(name)
        assert ground.places.list(f"{ground.root}/wal") == sorted(kinds)


def test_a_directory_that_was_made_in_the_console_of_a_store(
    bucket: remotes.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is an empty object whose name ends in a slash. It was listed as a file in itself, and no restore
    worked any more."""
    for name, value in bucket.environ.items():
        monkeypatch.setenv(name, value)
    root = uuid.uuid4().hex
    for name in ("", "wal/", "snapshots/", "snapshots/one/", "snapshots/one/file"):
        url = f"{bucket.environ['AWS_ENDPOINT_URL']}/{remotes.BUCKET}/{root}/{name}"
        urllib.request.urlopen(urllib.request.Request(url, method="PUT", data=b"")).close()
    places, there = Backends(DISK), f"s3://{remotes.BUCKET}/{root}"
    assert places.list(there) == ["snapshots", "wal"]
    assert places.list(f"{there}/snapshots") == ["one"]
    assert places.list(f"{there}/snapshots/one") == ["file"]
    assert places.list(f"{there}/wal") == []
    assert places.stat(f"{there}/wal").is_directory
    assert source(places, repo=there) == (f"{there}/wal", f"{there}/snapshots")


def test_a_repository_anywhere(ground: Ground) -> None:
    ground.put("none/other/x", b"")
    with pytest.raises(NotFound, match="neither"):
        source(ground.places, repo=f"{ground.root}/none")
    ground.put("wal/x", b"1")
    assert source(ground.places, repo=ground.root + "/") == (f"{ground.root}/wal", "")
    ground.put("snapshots/x", b"1")
    found = source(ground.places, repo=ground.root)
    assert found == (f"{ground.root}/wal", f"{ground.root}/snapshots")


def test_an_archive_is_surveyed_alike_wherever_it_lies(ground: Ground, tmp_path: Path) -> None:
    node = make_node(DISK, str(tmp_path), segments=5)
    for path in node.files:
        push(DISK, path, ground.destination())
    here = tmp_path / "copy"
    here.mkdir()
    for name, data in ground.contents().items():
        (here / name).write_bytes(data)
    expected = survey(DISK, source(DISK, wal_dir=str(here)), bodies=True)
    found = survey(ground.places, source(ground.places, wal_dir=f"{ground.root}/wal"), bodies=True)
    assert found.check == expected.check
    assert found.recoverable == expected.recoverable
    assert found.check.ranges[0].files == 5
    assert not found.check.problems
    assert found.catalog.files[0].path == f"{ground.root}/wal/{Path(node.segments[0]).name}"


# --- writing -------------------------------------------------------------------------------------


def test_a_push_the_same_again_and_the_rest_of_a_killed_copy(ground: Ground, tmp_path: Path) -> None:
    node = make_node(DISK, str(tmp_path))
    files = {Path(path).name: Path(path).read_bytes() for path in node.files}
    assert [push(DISK, path, ground.destination()).did for path in node.files] == ["copied"] * 3
    assert [push(DISK, path, ground.destination()).did for path in node.files] == ["there"] * 3
    assert ground.contents() == files
    name = Path(node.segments[1]).name
    for kept in (0, 1, 100, len(files[name]) - 1):
        ground.put(f"wal/{name}", files[name][:kept])
        assert push(DISK, node.segments[1], ground.destination()) == PushResult(
            name, len(files[name]), "replaced"
        )
        assert ground.contents() == files


def test_other_bytes_are_left_alone(ground: Ground, tmp_path: Path) -> None:
    node = make_node(DISK, str(tmp_path))
    push(DISK, node.history_path, ground.destination())
    name = Path(node.segments[0]).name
    data = bytearray(Path(node.segments[0]).read_bytes())
    data[-1] ^= 1
    ground.put(f"wal/{name}", bytes(data))
    with raises_with(RefusedByState, reason="corrupt"):
        push(DISK, node.segments[0], ground.destination())
    assert ground.contents()[name] == data


def test_an_unmounted_or_foreign_directory_is_recognised_by_its_history(
    ground: Ground, tmp_path: Path
) -> None:
    node = make_node(DISK, str(tmp_path / "one"))
    ground.put("wal/notes.txt", b"somebody's")
    before = ground.contents()
    with raises_with(RefusedByState, "missing_history"):
        push(DISK, node.segments[0], ground.destination())
    assert ground.contents() == before
    other = make_node(DISK, str(tmp_path / "two"), seed=2)
    push(DISK, other.history_path, ground.destination())
    with raises_with(WrongHistory, "owner"):
        push(DISK, node.history_path, ground.destination())


def test_two_at_once_do_no_harm(ground: Ground, tmp_path: Path) -> None:
    """The second push finds the first one's file where it had just looked and seen none."""
    node = make_node(DISK, str(tmp_path))
    push(DISK, node.history_path, ground.destination())
    slow, name = ground.destination(), Path(node.segments[0]).name
    create = slow.create

    def late(name: str, data: bytes) -> None:
        push(DISK, node.segments[0], ground.destination())
        create(name, data)

    slow.create = late  # type: ignore[method-assign]
    assert push(DISK, node.segments[0], slow).did == "there"
    assert ground.contents()[name] == Path(node.segments[0]).read_bytes()


def test_a_directory_that_is_missing_is_no_archive(ground: Ground) -> None:
    if ground.kind == "store":
        with pytest.raises(NotFound, match="s3://no-such-bucket"):
            ground.places.backend("s3://no-such-bucket/wal").probe()
    else:
        with pytest.raises(NotFound, match="does not exist"):
            ground.destination("missing").probe()


# --- what fails ----------------------------------------------------------------------------------


def test_a_host_that_does_not_respond_has_failed_and_is_not_empty(
    host: remotes.SshHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("neumann.backends.ssh_connections._PAUSES_S", (0.01,))
    monkeypatch.setenv("NEUMANN_SSH", f"{host.environ['NEUMANN_SSH']} -p 1")
    places = Backends(DISK)
    for ask in (places.list, places.exists, places.stat, places.open):
        with pytest.raises(Unavailable, match=r"backup could not be asked over ssh: .*Connection refused"):
            ask(f"backup:{tmp_path}")
    with pytest.raises(Unavailable):
        places.backend(f"backup:{tmp_path}").probe()


def _ssh_with_tools(host: remotes.SshHost, tools: Path, variables: str = "") -> str:
    """An ssh command whose remote shell has these variables, and `tools` first in its PATH."""
    export = shlex.quote(f'export PATH={shlex.quote(str(tools))}:"$PATH" {variables}; ')
    script = f'exec {host.environ["NEUMANN_SSH"]} "${{@:1:$#-1}}" {export}"${{@:$#}}"'
    return shlex.join(["bash", "-c", script, "ssh"])


@pytest.fixture
def odd_ls(
    host: remotes.SshHost, program_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> Callable[[str], None]:
    """Makes `ls -lnA` on the host end with these shell words, after its real output."""
    path = program_dir / "ls"
    monkeypatch.setenv("NEUMANN_SSH", _ssh_with_tools(host, program_dir))

    def make(words: str) -> None:
        path.write_text(f'#!/bin/sh\n/bin/ls "$@" || exit\n[ "$1" != -lnA ] || {{ {words}; }}\n')
        path.chmod(0o755)

    return make


def test_a_name_that_goes_away_during_a_listing(odd_ls: Callable[[str], None], tmp_path: Path) -> None:
    """Bug: `ls` reads the names, and then looks at each file. If a file disappears in between (wal-push
    renames its files), the error looked like that of a missing directory. The archive was taken for an empty
    one, and `--until latest` restored only the snapshot."""
    there = tmp_path / "there"
    there.mkdir()
    (there / "x").write_bytes(b"1")
    gone = "echo \"ls: cannot access '$4/y.tmp': No such file or directory\" >&2; exit 1"
    odd_ls(f"rm {tmp_path}/once 2>/dev/null && {{ {gone}; }}; exit 0")
    (tmp_path / "once").write_text("")
    places = Backends(DISK)
    assert places.list(f"backup:{there}") == ["x"]
    assert not (tmp_path / "once").exists()
    odd_ls(gone)
    with pytest.raises(Unavailable, match="could not be listed"):
        places.list(f"backup:{there}")
    assert places.list(f"backup:{there}/nothing") == []
    places.close()


@pytest.fixture
def odd_host(
    host: remotes.SshHost, tmp_path: Path, program_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> Callable[..., str]:
    """Makes `backup:` a host whose account sets variables, and whose tools are these scripts. Returns an
    empty directory there."""

    def make(variables: str = "", **scripts: str) -> str:
        there = tmp_path / "there"
        there.mkdir()
        for name, text in scripts.items():
            (program_dir / name).write_text(f"#!/bin/sh\n{text}\n")
            (program_dir / name).chmod(0o755)
        monkeypatch.setenv("NEUMANN_SSH", _ssh_with_tools(host, program_dir, variables))
        return f"backup:{there}"

    return make


def test_the_variables_of_the_other_account(odd_host: Callable[..., str], tmp_path: Path) -> None:
    """Bug: with BLOCK_SIZE=1K, `ls` prints sizes in KiB, and files were read as shorter than they are."""
    there = odd_host("BLOCK_SIZE=1K QUOTING_STYLE=c TIME_STYLE=long-iso LC_ALL=de_DE.UTF-8 CLICOLOR_FORCE=1")
    (tmp_path / "there/a file").write_bytes(b"x" * 5000)
    places = Backends(DISK)
    assert places.list(there) == ["a file"]
    assert places.stat(f"{there}/a file").size_bytes == 5000
    assert len(places.open(f"{there}/a file").pread(9999, 0)) == 5000
    places.close()


@pytest.mark.parametrize("system", ["Linux", "Darwin"])
def test_an_old_sync(
    odd_host: Callable[..., str], tmp_path: Path, caplog: pytest.LogCaptureFixture, system: str
) -> None:
    """It takes no names, and syncs everything. Only Linux waits for that."""
    calls = tmp_path / "calls"
    sync = f'[ "$1" != --help ] || {{ echo "Usage: sync [OPTION]"; exit; }}\necho "sync $*" >> {calls}\n'
    there = odd_host(
        sync=sync + '[ $# = 0 ] || echo "sync: ignoring all arguments" >&2', uname=f"echo {system}"
    )
    node = make_node(DISK, str(tmp_path / "node"))
    places = Backends(DISK)
    assert push(DISK, node.history_path, places.backend(there)).did == "copied"
    assert set(calls.read_text().splitlines()) == {"sync "}
    warnings = ["backup can't say when a file is on its disk: a power loss there may lose the newest files"]
    assert [record.getMessage() for record in caplog.records] == (warnings if system == "Darwin" else [])
    places.close()


def test_a_file_system_without_hard_links_is_named(odd_host: Callable[..., str], tmp_path: Path) -> None:
    there = odd_host(ln="echo \"ln: failed to create hard link 'x': Operation not permitted\" >&2; exit 1")
    node = make_node(DISK, str(tmp_path / "node"))
    places = Backends(DISK)
    with pytest.raises(RefusedByState, match="is on a file system without hard links"):
        push(DISK, node.history_path, places.backend(there))
    assert places.list(there) == []
    places.close()


def test_the_shared_connection_of_the_user_is_left_alone(
    host: remotes.SshHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With ControlMaster auto in ~/.ssh/config, our first connection became the one that all others shared,
    and they ended with it."""
    config = tmp_path / "config"
    config.write_text(f"ControlMaster auto\nControlPath {tmp_path}/master\nInclude {host.config}\n")
    monkeypatch.setenv("NEUMANN_SSH", f"ssh -F {config}")
    places = Backends(DISK)
    assert places.exists(f"backup:{tmp_path}/config")
    assert not (tmp_path / "master").exists()
    places.close()


def test_a_store_that_does_not_respond_has_failed_and_is_not_empty(
    bucket: remotes.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """wal-g#1126 again: a place that can't be reached is not the end of an archive."""
    for name, value in {**bucket.environ, "AWS_ENDPOINT_URL": "http://127.0.0.1:1"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr("neumann.backends.s3._TRIES", 1)
    places = Backends(DISK)
    for ask in (places.list, places.exists, places.stat, places.open):
        with pytest.raises(Unavailable, match="the object store failed"):
            ask(f"s3://{remotes.BUCKET}/wal")
    with pytest.raises(Unavailable):
        places.backend(f"s3://{remotes.BUCKET}/wal").probe()


def test_a_connection_that_ends_in_the_middle_of_a_file(
    host: remotes.SshHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other side accepts the early end. The read-back does not, and no file gets the name."""
    monkeypatch.setattr(
        "neumann.backends.ssh_connections.SERVERS", ("/nonexistent",)
    )  # so it gets an ssh of its own
    monkeypatch.setattr("neumann.backends.ssh._PRINTED_BYTES_MAX", 0)
    cut = tmp_path / "cut"
    ssh = host.environ["NEUMANN_SSH"]
    cut.write_text(f'case "$*" in\n*"sh -c"*) head -c 20 | {ssh} "$@" ;;\n*) exec {ssh} "$@" ;;\nesac\n')
    there = tmp_path / "there"
    there.mkdir()
    node = make_node(DISK, str(tmp_path / "node"))
    monkeypatch.setenv("NEUMANN_SSH", f"sh {cut}")
    places = Backends(DISK)
    with pytest.raises(Corrupt, match="is not what is read back"):
        push(DISK, node.history_path, places.backend(f"backup:{there}"))
    places.close()
    assert list(there.iterdir()) == []
    monkeypatch.setenv("NEUMANN_SSH", ssh)
    places = Backends(DISK)
    assert push(DISK, node.history_path, places.backend(f"backup:{there}")).did == "copied"
    places.close()


@pytest.mark.release
def test_sigkill_at_random_moments_and_the_same_command_again(ground: Ground, tmp_path: Path) -> None:
    node = make_node(DISK, str(tmp_path / "node"), segments=1)
    admin = Path(sys.executable).parent / "neumann-admin"
    for path in node.files:
        for _ in range(6):
            process = subprocess.Popen([admin, "wal-push", path, f"{ground.root}/wal", "--quiet"])
            time.sleep(random.uniform(0.2, 1.5))
            process.kill()
            process.wait()
            there = ground.contents()
            for name, data in there.items():
                assert name.endswith(".tmp") or data in {Path(file).read_bytes() for file in node.files}
        subprocess.run([admin, "wal-push", path, f"{ground.root}/wal"], check=True, capture_output=True)
    assert ground.contents() == {Path(path).name: Path(path).read_bytes() for path in node.files}


def test_a_connection_that_is_lost_is_made_again(
    host: remotes.SshHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reading continues by itself. A lasting failure is reported, and does not look like an empty file."""
    monkeypatch.setattr("neumann.backends.ssh_connections._PAUSES_S", (0.01,))
    monkeypatch.setenv("NEUMANN_SSH", host.environ["NEUMANN_SSH"])
    (tmp_path / "file").write_bytes(b"x" * 1000)
    places = Backends(DISK)
    connections = places.backend("backup:")._ssh_files._connections
    assert places.open(f"backup:{tmp_path}/file").size() == 1000
    connections._sftp_pool.get()[0]._process.kill()
    assert places.open(f"backup:{tmp_path}/file").pread(1000, 0) == b"x" * 1000
    monkeypatch.setattr(connections, "_command", ("false",))
    connections._sftp_pool.get()[0]._process.kill()
    with pytest.raises(Unavailable):
        places.open(f"backup:{tmp_path}/file").pread(10, 0)
    places.close()


def test_a_missing_ssh_is_named_in_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NEUMANN_SSH", "/no/such/ssh")
    with pytest.raises(NeumannError, match="/no/such/ssh is not installed; install openssh-client"):
        Backends(DISK).list("backup:x")


def test_a_full_host_keeps_nothing_of_the_file(
    host: remotes.SshHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NEUMANN_SSH", host.environ["NEUMANN_SSH"])
    small, node = tmp_path / "small", make_node(DISK, str(tmp_path / "node"))
    small.mkdir()
    places = Backends(DISK)
    if not host.run(f"mount -t tmpfs -o size=64k none {small}"):
        pytest.skip("needs root, to mount a small tmpfs")
    try:
        target = places.backend(f"backup:{small}")
        push(DISK, node.history_path, target)
        host.run(f"head -c 100000 /dev/zero > {small}/ballast")
        with pytest.raises(DiskFull, match="free some space"):
            push(DISK, node.segments[0], target)
        assert list(target.list()) == sorted(["ballast", Path(node.history_path).name])
        assert host.run(f"rm {small}/ballast")
        assert push(DISK, node.segments[0], target).did == "copied"
    finally:
        places.close()
        host.run(f"umount {small}")


def test_the_extra_that_is_missing_is_named_in_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "botocore", None)
    with pytest.raises(NeumannError) as raised:
        Backends(DISK).list("s3://bucket/wal")
    assert str(raised.value) == "botocore is not installed; in the clone of neumann, run: pip install '.[s3]'"
