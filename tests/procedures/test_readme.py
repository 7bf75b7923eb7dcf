"""Runs the README's commands as printed, here or by a script in ELSEWHERE."""

from __future__ import annotations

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

SMALL = {
    "scripts/drill": ("--only", "snapshot", "--rows", "300"),
    "scripts/test": ("tests/config/test_config.py",),
    "scripts/bench": ("--help",),
}
"""Options that make a script's run short."""

ELSEWHERE = {
    "Install": "scripts/bare-install-test",
    "A cluster in Docker": "scripts/compose-test",
}
"""Section -> the script that executes its sh block."""
RUNBOOK = "The runbook"


def commands() -> list[str]:
    """The lines of the other sh blocks, without their comments."""
    texts = [block.text for block in readme.blocks("sh") if block.section not in (*ELSEWHERE, RUNBOOK)]
    lines = [line.partition("#")[0].strip() for text in texts for line in text.splitlines()]
    return [line for line in lines if line]


def test_the_first_example_gets_its_row_back(tmp_path: Path) -> None:
    """Also in a second run, which finds the directories of the first."""
    program = next(readme.blocks("python")).text
    for _ in range(2):
        ended = run(["env", "-C", tmp_path, sys.executable, "-c", program])
        assert (ended.code, ended.out) == (0, "{'country': 'DE'}\n"), ended.err
        assert "wait:" not in ended.err  # bug: a warning asked for another repository


def test_the_undo_keeps_the_good_write(tmp_path: Path) -> None:
    """It runs where the first example has run, as it does for a reader."""
    for section in ("# neumann", "Undo a mistake"):
        ended = run(["env", "-C", tmp_path, sys.executable, "-c", readme.block(section, "python")])
        assert (ended.code, ended.err) == (0, "")
    assert ended.out == "{'total': 70, 'status': 'paid'}\n"


def test_the_two_commands_are_there() -> None:
    assert {"scripts/drill", "scripts/test"} <= set(commands())


@pytest.mark.parametrize("script", ["scripts/drill", "scripts/test"])
def test_on_a_mac_the_script_names_a_container(script: str, program_dir: Path) -> None:
    (program_dir / "uname").write_text("#!/bin/sh\necho Darwin\n")
    (program_dir / "uname").chmod(0o755)
    ended = run(["env", f"PATH={program_dir}:/usr/bin:/bin", ROOT / script, "--help", "a b"])
    [line] = ended.err.splitlines()
    assert (ended.code, ended.out) == (2, "")
    assert shlex.split(line.partition("docker run")[2])[-3:] == [f"/copy/{script}", "--help", "a b"]


@pytest.mark.parametrize("section", ELSEWHERE)
def test_the_script_executes_the_section(section: str) -> None:
    assert readme.block(section, "sh")
    assert f'readme --print "{section}"' in (ROOT / ELSEWHERE[section]).read_text()


@pytest.mark.integration
@pytest.mark.timeout(300)
def test_the_runbook_restores_both_rows_and_leaves_the_shell_as_it_was(tmp_path: Path) -> None:
    """In namespaces of its own, the printed ports are free, and no node outlives the test."""
    programs.require("curl", "ip", "rsync", "unshare")
    isolated = ["unshare", "--map-root-user", "--net", "--pid", "--fork", "--mount-proc", "--kill-child"]
    if run([*isolated, "true"]).code:
        pytest.skip("this machine does not allow new namespaces")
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
    assert ["berlin", "DE"] in rows and ["rome", "IT"] in rows, ended.out
    assert "`peers`" not in ended.out + ended.err, "the restore did not see the nodes' configuration"


@pytest.mark.integration
@pytest.mark.timeout(180)
@pytest.mark.parametrize("command", commands())
def test_command_runs(command: str, tmp_path: Path) -> None:
    program, *given = command.split()
    environ = os.environ | download_settings()  # The script may have to install packages first.
    done = subprocess.run(
        [ROOT / program, *given, *SMALL[program]], cwd=tmp_path, env=environ, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
