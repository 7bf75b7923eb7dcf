"""The steps after `restore` and `init-cluster` reach the recovered store, whatever its kind.

Bug: they went to the default port, or used the original's configuration.

`paste` runs them in bash, as they are printed. That shell's own configuration is an unrelated node's, whose
port is closed, so a step that does not name its store fails.
"""

import json
import os
import re
import shlex
import shutil
from contextlib import contextmanager

import pytest

import neumann.sync
from neumann.cli import settings
from neumann.errors import ConfigError
from tests.support.cli import NEUMANN, run_admin
from tests.support.cluster import BIN, Member, must
from tests.support.ports import free_ports
from tests.support.process import Process
from tests.support.repositories import created

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]

IN_RELEASE = pytest.mark.release("procedures")


class Site(Member):
    """A server's directory, ports and empty repository. Its paths need quotes."""

    def __init__(self, root):
        super().__init__("n1", root, is_closed=False)
        self.repo = root / "own repo"
        (self.repo / "wal").mkdir(parents=True)
        self.admin_listen = f"{self.host}:{self.admin_port}"
        self.archive_command = f"cp %p '{self.repo}/wal/%f'"

    def configure(self, section, key, value):
        node = {"id": "n1", "data_dir": self.data, "listen": self.address, "admin_listen": self.admin_listen}
        lines = ["[node]", *(f"{name} = {json.dumps(str(text))}" for name, text in node.items())]
        self.config.parent.mkdir(parents=True, exist_ok=True)
        self.config.write_text("\n".join([*lines, f"[{section}]", f"{key} = {json.dumps(str(value))}"]))

    @property
    def flags(self):
        addresses = ["--listen", self.address, "--admin-listen", self.admin_listen]
        return ["--node-id", "n1", "--data-dir", self.data, *addresses]

    @contextmanager
    def running(self, *flags, environ=None):
        self.process = Process(self.id, [NEUMANN, *flags], self.log, environ)
        try:
            self.process.wait_until(self.serves, 60, "healthy")
            yield
        finally:
            self.stop()


@pytest.fixture
def site(tmp_path):
    (tmp_path / "new site").mkdir()
    return Site(tmp_path / "new site")


@pytest.fixture
def source(tmp_path):
    """The options that restore the repository of a closed embedded store, `old`, which has one row."""
    created(tmp_path / "repo")
    with neumann.sync.open(tmp_path / "old", node_id="n1", protect=tmp_path / "repo") as db:
        db.put("t", "k", 1)
        db.snapshot()
        db.wait_protected()
    return "--repo", tmp_path / "repo", "--until", "latest"


@pytest.fixture
def steps_of(monkeypatch):
    """`steps_of(*words)` runs a command that must succeed, and returns the steps that it prints."""

    def run(*words, environ=None):
        result = run_admin(words, environ or {}, monkeypatch)
        assert result.code == 0, result
        return result.out[result.out.index("\nnext") :]

    return run


@pytest.fixture
def paste(tmp_path):
    """`paste(steps)` runs this node's commands among the steps, and returns their names."""
    [closed] = free_ports(1)
    unrelated = tmp_path / "unrelated.toml"
    unrelated.write_text(f'[node]\nid = "unrelated"\nadmin_listen = "127.0.0.1:{closed}"\n')
    shell = {"PATH": f"{BIN}:{os.environ['PATH']}", "NEUMANN_CONFIG": str(unrelated)}

    def run(steps, **environ):
        commands = [line for line in re.findall("neumann-admin .*", steps) if " rejoin" not in line]
        for command in commands:
            must(["bash", "-c", command], shell | environ)
        return [command.split()[1] for command in commands]

    return run


# --- a node that continues its cluster -----------------------------------------------------------


@pytest.mark.costly("data loss")
@pytest.mark.parametrize(
    "kind",
    [
        "--config",
        pytest.param("NEUMANN_CONFIG", marks=IN_RELEASE),
        pytest.param("variables", marks=IN_RELEASE),
    ],
)
def test_a_server_at_a_new_site_ends_restorable(site, source, steps_of, paste, kind):
    """Bug: the steps ended with SAFE, although nothing could be restored from the new archive."""
    site.configure("wal", "archive_command", site.archive_command)
    variables = {
        "NEUMANN_NODE__ID": "n1",
        "NEUMANN_NODE__DATA_DIR": str(site.data),
        "NEUMANN_NODE__LISTEN": site.address,
        "NEUMANN_NODE__ADMIN_LISTEN": site.admin_listen,
        "NEUMANN_WAL__ARCHIVE_COMMAND": site.archive_command,
    }
    flags, environ = {
        "--config": (["--config", site.config], {}),
        "NEUMANN_CONFIG": ([], {"NEUMANN_CONFIG": str(site.config)}),
        "variables": ([], variables),
    }[kind]

    steps = steps_of("restore", *source, "--start-paused", *flags, environ=environ)

    with site.running(*flags, environ=environ):
        assert paste(steps) == ["resume-writes", "backup", "status", "drill"]
    assert steps.index("mount") < steps.index("--init")


@IN_RELEASE
@pytest.mark.parametrize("protects", [False, True], ids=["cp", "protect"])
@pytest.mark.parametrize("copied", ["snapshots", "everything"])
def test_init_cluster_at_a_new_site_ends_restorable(
    site, source, steps_of, paste, tmp_path, protects, copied
):
    if protects:
        site.configure("backup", "protect", site.repo)
    else:
        site.configure("wal", "archive_command", site.archive_command)
    for part in ("raft/snapshots" if copied == "snapshots" else "raft", "store"):
        shutil.copytree(tmp_path / "old" / part, site.data / part)
    init = "init-cluster", "--bootstrap", "--config", site.config

    steps = steps_of(*init, *(["--new-timeline"] if copied == "everything" else []))

    with site.running("--config", site.config):
        assert paste(steps) == ["backup", "status", "drill"]

    if protects:  # The repository has been started, so the node takes its own backup after a lost quorum.
        assert "backup" not in steps_of(*init, "--new-timeline")


@pytest.mark.costly("data loss")
@pytest.mark.parametrize("command", ["init-cluster", pytest.param("restore", marks=IN_RELEASE)])
def test_a_recovery_with_unarchived_log_ends_restorable(site, steps_of, paste, command):
    """Bug: the status was SAFE, but the archive had a gap before the new timeline, and no later base."""
    site.configure("wal", "archive_command", site.archive_command)
    with site.running("--config", site.config, "--bootstrap"):
        site.must_admin("backup", "--init", "--repo", site.repo)
        site.must_request("PUT", "/kv/t/unarchived", 1)
        site.process.kill()
    options = {
        "init-cluster": ["--bootstrap", "--new-timeline"],
        "restore": ["--repo", site.repo, "--until", "latest", "--include-tail", site.data],
    }[command]

    steps = steps_of(command, *options, "--config", site.config)

    with site.running("--config", site.config):
        assert paste(steps) == ["backup", "status", "drill"]


@pytest.mark.parametrize("key", ["protect", "archive_command"])
def test_a_restore_from_the_nodes_own_repository_needs_no_backup(site, source, steps_of, tmp_path, key):
    if key == "protect":
        site.configure("backup", key, tmp_path / "repo")
    else:
        site.configure("wal", key, f"cp %p {tmp_path}/repo/wal/%f")

    steps = steps_of("restore", *source, "--config", site.config)

    assert re.findall(r"neumann-admin (\S+)", steps) == ["status"]


def test_the_default_server_has_short_commands(site, source, steps_of, monkeypatch):
    site.configure("backup", "protect", site.repo)
    monkeypatch.setattr(settings, "DEFAULT_PATH", str(site.config))

    steps = steps_of("restore", *source, "--start-paused")

    commands = ["resume-writes", "backup --init", "status --wait 300", "drill"]
    assert re.findall("neumann-admin (.*)", steps) == commands


@IN_RELEASE
@pytest.mark.parametrize("environ", [{}, {"NEUMANN_NODE__ID": "n1"}], ids=["flags", "the README's runbook"])
def test_an_unknown_store_has_a_placeholder(site, source, steps_of, paste, environ):
    """Bug: a step named `backup --init` without options, which reaches the default server."""
    options = "--data-dir", site.data, "--node-id", "n1", "--start-paused"

    *steps, explanation = steps_of("restore", *source, *options, environ=environ).splitlines()

    assert "http://127.0.0.1:9090" in explanation
    assert shlex.join(["--data-dir", str(site.data)]) in explanation
    filled_in = "\n".join(steps).replace("URL", site.admin_url).replace("REPO", shlex.quote(str(site.repo)))
    with site.running(*site.flags, environ={"NEUMANN_WAL__ARCHIVE_COMMAND": site.archive_command}):
        assert paste(filled_in) == ["resume-writes", "backup", "status", "drill"]


def test_an_embedded_store_with_its_own_id(source, steps_of, paste, tmp_path):
    steps = steps_of("restore", *source, "--data-dir", tmp_path / "old", "--start-paused")

    with neumann.sync.open(tmp_path / "old", node_id="n1", protect=created(tmp_path / "repo")) as db:
        assert paste(steps) == ["resume-writes", "status"]
        db.put("t", "k", 2)


@pytest.mark.parametrize(("data_dir", "applies"), [("unused", True), ("link", True), ("server", False)])
def test_the_default_configuration_beside_an_embedded_store(source, tmp_path, monkeypatch, data_dir, applies):
    """Bug: it was ignored even if it described that store, so a restore after a loss lacked the node's id."""
    (tmp_path / "link").symlink_to("old")
    shutil.copytree(tmp_path / "old/raft", tmp_path / "server/raft")
    (tmp_path / "default.toml").write_text(f'[node]\nid = "n1"\ndata_dir = "{tmp_path / data_dir}"\n')
    monkeypatch.setattr(settings, "DEFAULT_PATH", str(tmp_path / "default.toml"))
    for lost in ("raft", "store"):
        shutil.rmtree(tmp_path / "old" / lost)

    result = run_admin(["restore", *source, "--data-dir", tmp_path / "old"], {}, monkeypatch)

    assert result.code == (0 if applies else ConfigError.exit_code), result


# --- copies --------------------------------------------------------------------------------------


def test_a_clone_in_its_configured_directory(site, source, steps_of, paste, tmp_path):
    """Bug: no step gave it a repository of its own, so it kept the original's."""
    site.configure("backup", "protect", tmp_path / "repo")
    original = {"NEUMANN_ADMIN": f"http://127.0.0.1:{free_ports(1)[0]}"}
    options = "--config", site.config, "--as-new-cluster", "--start-paused"

    steps = steps_of("restore", "--until", "latest", *options, environ=original)

    assert re.search("1\\. .*repository of its own", steps)
    site.configure("backup", "protect", site.repo)
    [start] = re.findall(": neumann (.*)", steps)
    with site.running(*shlex.split(start)):
        assert paste(steps, **original) == ["resume-writes", "archive-check"]


@pytest.mark.release("procedures")
def test_the_base_backup_of_a_clone_reaches_the_clone(site, source, steps_of, paste):
    """Bug: the step named `backup --init` without options, which reaches the default server."""
    site.configure("wal", "archive_command", site.archive_command)

    steps = steps_of("restore", *source, "--config", site.config, "--as-new-cluster")

    assert "REPO" not in steps
    with_repository = steps.replace("--init", shlex.join(["--init", "--repo", str(site.repo)]))
    with site.running("--config", site.config):
        assert paste(with_repository) == ["backup", "archive-check"]


@IN_RELEASE
def test_a_clone_in_another_directory_uses_nothing_of_the_original(site, source, steps_of, paste, tmp_path):
    (tmp_path / "original").mkdir()
    original = Site(tmp_path / "original")
    original.configure("backup", "protect", tmp_path / "repo")
    options = "--config", original.config, "--as-new-cluster", "--start-paused", "--to", site.data

    steps = steps_of("restore", "--until", "latest", *options)

    assert str(original.config) not in steps
    to_try, _, to_keep = steps.partition("To keep it")
    [start] = re.findall(": neumann (.*)", to_try)
    site.admin_port = int(start.rpartition(":")[2])
    with site.running(*shlex.split(start), environ={"NEUMANN_CONFIG": str(original.config)}):
        assert paste(to_try, NEUMANN_CONFIG=str(original.config)) == ["resume-writes"]
        site.must_request("PUT", "/kv/t/k", 2)

    site.admin_port = int(site.admin_listen.rpartition(":")[2])
    site.configure("wal", "archive_command", site.archive_command)
    filled_in = to_keep.replace("FILE", shlex.quote(str(site.config)))
    filled_in = filled_in.replace("REPO", shlex.quote(str(site.repo)))
    with site.running("--config", site.config):
        assert paste(filled_in, NEUMANN_CONFIG=str(original.config)) == ["backup", "archive-check"]


def test_a_clone_of_an_embedded_store(site, source, steps_of, paste, tmp_path):
    options = "--data-dir", tmp_path / "old", "--as-new-cluster", "--start-paused", "--to", site.data

    steps = steps_of("restore", *source, *options)

    with neumann.sync.open(site.data, node_id="n1", protect=created(site.repo)) as db:
        assert paste(steps) == ["resume-writes", "archive-check"]
        db.put("t", "k", 2)


def test_an_unrecognized_copy_is_named_before_a_node_is_stopped(source, steps_of, tmp_path):
    """Bug: the steps for a copy said to stop the original, and to set the data of its peers aside."""
    copy = shutil.copytree(tmp_path / "old", tmp_path / "copy")

    for options in (["--dry-run"], []):
        steps = steps_of("restore", *source, "--data-dir", copy, *options)
        assert str(copy) in next(line for line in steps.splitlines() if "stop " in line)


def test_a_directory_to_look_at(site, source, steps_of, paste):
    assert paste(steps_of("restore", *source, "--to", site.data)) == ["tables"]
