"""What `import neumann` alone gives in a fresh process."""

from __future__ import annotations

import subprocess
import sys

import pytest


def test_the_modules_and_names_of_the_package_are_there_when_they_are_asked_for() -> None:
    """Bug: `neumann.errors` was no attribute until something else had imported it, and dir() lacked Put."""
    code = """
import sys, neumann
listed = set(dir(neumann))
assert {*neumann.__all__, "client", "embedded", "errors", "sync"} <= listed, listed
assert not {"neumann.client", "neumann.errors", "neumann.node"} & set(sys.modules)
for name in sorted(listed):
    getattr(neumann, name)
assert neumann.errors.NeumannError is neumann.NeumannError and "Put" in vars(neumann)
assert not hasattr(neumann, "nothing")
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("verb", "unneeded"),
    [
        ("push", {"asyncio", "http", "ssl", "neumann.node", "neumann.raft", "neumann.store"}),
        ("rows.data", {"asyncio", "neumann.node", "neumann.wal", "neumann.store"}),
    ],
)
def test_a_short_command_loads_only_what_it_needs(verb: str, unneeded: set[str]) -> None:
    """An archive_command starts for each segment, and most of its time is that of its imports."""
    code = f"import sys, neumann.cli.commands, neumann.cli.{verb}; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert f"neumann.cli.{verb}" in done.stdout, done.stderr
    assert not unneeded & set(done.stdout.split())
