"""The tests, the drill, the campaigns and the benchmarks inherit no settings from the user's shell.

`isolate` (support/environment.py) removes them. The later tests check two tools that find hidden dependencies
on the machine: support/awkward.py and support/listing_order.py.
"""

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import awkward
from tests.support.cluster import must, run
from tests.support.environment import module_command

ROOT = Path(__file__).parents[1]
PROXIES = {"http_proxy": "http://127.0.0.1:1", "ALL_PROXY": "socks5://127.0.0.1:1", "no_proxy": "mirror"}
PRINT_ISOLATED_STATE = """
import json, os, shutil
from tests.support.environment import download_settings, hide_system_certificates, isolate
isolate()
hide_system_certificates()
state = {"environ": dict(os.environ), "umask": os.umask(0), "columns": shutil.get_terminal_size().columns}
print(json.dumps(state | {"downloads": download_settings()}))
"""


def state_after_isolation(environ):
    """Start a process with these variables, let it isolate itself, and return its state."""
    for_python = {name: value for name, value in os.environ.items() if name == "LD_LIBRARY_PATH"}
    command = [sys.executable, "-c", PRINT_ISOLATED_STATE]
    return json.loads(subprocess.check_output(command, cwd=ROOT, env=for_python | environ, umask=0o077))


def test_the_settings_of_the_shell_are_removed():
    settings = {"NEUMANN_CONFIG": "gone.toml", "neumann_node__id": "n9", "AWS_PROFILE": "production"}

    state = state_after_isolation(PROXIES | settings | {"COLUMNS": "40", "AWS_ACCESS_KEY_ID": "real"})

    assert not state["environ"].keys() & {*settings, *PROXIES}
    assert state["environ"]["AWS_ACCESS_KEY_ID"] == "test"
    assert state["umask"] == 0o022
    assert state["columns"] == 80


def test_an_installation_keeps_the_proxy_and_the_index_in_a_worker_too(tmp_path):
    """A worker of pytest starts with the environment that its controller has already isolated."""
    (tmp_path / "bundle.pem").touch()
    settings = PROXIES | {"SSL_CERT_FILE": str(tmp_path / "bundle.pem")}

    controller = state_after_isolation(settings | {"PIP_INDEX_URL": "http://mirror/simple"})
    worker = state_after_isolation(controller["environ"])

    assert worker["downloads"] == settings
    assert worker["environ"]["PIP_INDEX_URL"] == "http://mirror/simple"
    assert worker["environ"]["SSL_CERT_FILE"] == os.devnull


def test_every_entry_point_isolates_itself_first():
    campaigns = [path for path in ROOT.glob("tests/campaigns/**/*.py") if '"__main__"' in path.read_text()]
    programs = {ROOT / "bench/__main__.py", *ROOT.glob("tests/**/__main__.py"), *campaigns}
    assert len(programs) > 15, "the search finds too few programs"

    not_isolated = [
        path for path in programs if not re.search(r'"__main__":\s+isolate\(\)', path.read_text())
    ]
    assert not_isolated == []


def run_awkwardly(*command):
    if not awkward.allows_namespaces():
        pytest.skip("this machine does not allow new namespaces")
    return run([sys.executable, "-P", awkward.__file__, *command])


@pytest.mark.integration
def test_the_awkward_environment_has_its_conditions():
    """It has the same user, a strict umask, its own network, a noexec TMPDIR, and occupied default ports."""
    checks = f"""
import os, socket, pytest
assert os.getuid() == {os.getuid()} and os.umask(0) == 0o077
assert os.readlink("/proc/self/ns/net") != {os.readlink("/proc/self/ns/net")!r}
assert os.statvfs(os.environ["TMPDIR"]).f_flag & os.ST_NOEXEC
socket.create_server(("127.0.0.1", 0)).close()
for port in 7878, 9090:
    pytest.raises(OSError, socket.create_server, ("127.0.0.1", port))
"""
    ended = run_awkwardly(sys.executable, "-c", checks)
    assert ended.code == 0, ended.err


@pytest.mark.integration
@pytest.mark.parametrize(
    ("script", "code"),
    [
        pytest.param("true", 0, id="success"),
        pytest.param("exit 7", 7, id="the command's own code"),
        pytest.param("kill $$", 128 + signal.SIGTERM, id="a signal"),
        pytest.param("mktemp", 1, id="a leftover file"),
        pytest.param("cat </dev/tcp/127.0.0.1/9090; true", 1, id="a call to a default port"),
    ],
)
def test_the_awkward_environment_fails_on_leftovers_and_calls_to_a_default_port(script, code):
    assert run_awkwardly("bash", "-c", script).code == code


@pytest.mark.integration
def test_a_virtual_environment_lists_directories_in_the_chosen_order(tmp_path, program_dir):
    for name in "bdace":
        (tmp_path / name).touch()
    must([sys.executable, "-m", "venv", "--without-pip", program_dir])
    python = program_dir / "bin/python"

    list_in_two_ways = "import os, pathlib; print(*os.listdir(), *pathlib.Path().glob('*'), sep='')"
    for order, names in ("sorted", "abcde"), ("reversed", "edcba"):
        must(["env", "-C", ROOT, python, "-m", "tests.support.listing_order", order])
        assert must(["env", "-C", tmp_path, python, "-c", list_in_two_ways]).strip() == 2 * names


@pytest.mark.integration
def test_a_restarted_campaign_ignores_the_checkout_in_the_working_directory(tmp_path: Path) -> None:
    """Bug: the campaigns that restart Python ran the packages of the current directory."""
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/__init__.py").write_text("raise SystemExit('imported the other checkout')")

    ended = run(["env", "-C", tmp_path, *module_command("tests.campaigns.advice"), "--help"])

    assert ended.code == 0, ended.err
