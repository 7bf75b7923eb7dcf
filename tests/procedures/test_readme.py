"""The commands and programs of README.md work as printed.

Two sections need containers, and are executed by the scripts in ELSEWHERE. The guides' test (test_python.py)
also runs the Python blocks.
"""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.procedures import readme
from tests.procedures.readme import ROOT
from tests.support import programs
from tests.support.cluster import BIN, run
from tests.support.environment import download_settings

SHORT_RUN_OPTIONS = {
    "scripts/drill": ("--only", "snapshot", "--rows", "300"),
    "scripts/test": ("tests/config/test_config.py",),
    "scripts/bench": ("--help",),
}
"""The options that are added to each script of the README, to keep its run short."""

ELSEWHERE = {
    "Install": "scripts/bare-install-test",
    "A cluster in Docker": "scripts/compose-test",
}
"""Section -> the script that executes its sh block."""
RUNBOOK = "The runbook"
EXIT_UNSUPPORTED_MACHINE = 2


def commands() -> list[str]:
    """Return the lines of the sh blocks, without comments, except those of ELSEWHERE and RUNBOOK."""
    texts = [block.text for block in readme.blocks("sh") if block.section not in (*ELSEWHERE, RUNBOOK)]
    lines = [line.partition("#")[0].strip() for text in texts for line in text.splitlines()]
    return [line for line in lines if line]


@pytest.mark.costly("the README's examples")
def test_the_first_example_gets_its_row_back(tmp_path: Path) -> None:
    """The example also works in a second run, which finds the directories of the first."""
    program = next(readme.blocks("python")).text
    for _ in range(2):
        ended = run(["env", "-C", tmp_path, sys.executable, "-c", program])
        assert (ended.code, ended.out) == (0, "{'country': 'DE'}\n"), ended.err
        assert "wait:" not in ended.err  # Bug: a warning asked for another repository


@pytest.mark.costly("the README's examples")
def test_the_undo_keeps_the_good_write(tmp_path: Path) -> None:
    """The example runs in the directory where the first example has run, as it does for a reader."""
    for section in ("# neumann", "Undo a mistake"):
        ended = run(["env", "-C", tmp_path, sys.executable, "-c", readme.block(section, "python")])
        assert (ended.code, ended.err) == (0, "")
    assert ended.out == "{'total': 70, 'status': 'paid'}\n"


def test_the_readme_shows_the_drill_and_the_tests() -> None:
    assert {"scripts/drill", "scripts/test"} <= set(commands())


@pytest.mark.parametrize("script", ["scripts/drill", "scripts/test"])
def test_on_a_mac_the_script_names_a_container(script: str, program_dir: Path) -> None:
    """With a fake `uname` that reports macOS, the script only prints a `docker run` command."""
    (program_dir / "uname").write_text("#!/bin/sh\necho Darwin\n")
    (program_dir / "uname").chmod(0o755)

    ended = run(["env", f"PATH={program_dir}:/usr/bin:/bin", ROOT / script, "--help", "a b"])

    [line] = ended.err.splitlines()
    assert (ended.code, ended.out) == (EXIT_UNSUPPORTED_MACHINE, "")
    assert shlex.split(line.partition("docker run")[2])[-3:] == [f"/copy/{script}", "--help", "a b"]


@pytest.mark.parametrize("section", ELSEWHERE)
def test_the_script_executes_the_section(section: str) -> None:
    assert readme.block(section, "sh")
    assert f'readme --print "{section}"' in (ROOT / ELSEWHERE[section]).read_text()


@pytest.mark.integration
@pytest.mark.costly("the README's examples")
@pytest.mark.timeout(300)
def test_the_runbook_restores_both_rows_and_leaves_the_shell_as_it_was(tmp_path: Path) -> None:
    """The block runs in its own namespaces, so the printed ports are free, and no node outlives the test."""
    programs.require("curl", "ip", "rsync", "unshare")
    isolated = ["unshare", "--map-root-user", "--net", "--pid", "--fork", "--mount-proc", "--kill-child"]
    if run([*isolated, "true"]).code:
        pytest.skip("this machine does not allow new namespaces")

    # After the block, the environment is unchanged, an unrelated job is still alive, and no node runs.
    script = f"""
        set -e
        ip link set lo up
        sleep 600 &
        export -p >before
        {readme.block(RUNBOOK, "sh")}
        export -p | diff before -
        kill $!
        ! grep -x neumann /proc/*/comm
    """
    environ = {"PATH": f"{BIN}:{os.environ['PATH']}:/usr/sbin:/sbin", "TMPDIR": str(tmp_path)}

    ended = run([*isolated, "env", "-C", tmp_path, "bash", "-c", script], environ, timeout_s=280)

    assert ended.code == 0, ended.out + ended.err
    rows = [line.split() for line in ended.out.splitlines()]
    assert ["berlin", "DE"] in rows, ended.out
    assert ["rome", "IT"] in rows, ended.out
    assert "`peers`" not in ended.out + ended.err, "the restore did not see the nodes' configuration"


@pytest.mark.integration
@pytest.mark.costly("the README's examples")
@pytest.mark.timeout(180)
@pytest.mark.parametrize("command", commands())
def test_command_runs(command: str, tmp_path: Path) -> None:
    program, *arguments = command.split()
    environ = os.environ | download_settings()  # The script may have to install packages first.
    done = subprocess.run(
        [ROOT / program, *arguments, *SHORT_RUN_OPTIONS[program]],
        cwd=tmp_path,
        env=environ,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
