"""deploy/systemd and deploy/periodic: what they start, with which flags, and what is started again.

`scripts/deploy-check` has systemd itself read them, and `scripts/campaign hosts` runs them.
"""

from __future__ import annotations

import os
import re
import shlex
from collections import defaultdict

from neumann.cli import server, settings
from neumann.errors import (
    ConfigError,
    Corrupt,
    DiskFull,
    FormatTooNew,
    InUse,
    NeumannError,
    RefusedByState,
    StorageFailed,
    Unavailable,
    WrongHistory,
)
from tests.deploy import DEPLOY
from tests.support.pages import DOCS

HOME = "/opt/neumann/bin/"

PERIODIC = {"drill", "offsite"}


def keys_of(name: str) -> dict[str, list[str]]:
    """Every key of a unit with its values; sections do not matter here, as no key is in two."""
    settings: dict[str, list[str]] = defaultdict(list)
    for line in (DEPLOY / "systemd" / name).read_text().splitlines():
        if line and not line.startswith(("#", "[")):
            key, _, value = line.partition("=")
            settings[key].append(value)
    return settings


def codes_of(*classes: type[NeumannError]) -> set[str]:
    return {str(cls.exit_code) for cls in classes}


def test_the_node_is_started_as_the_guide_says() -> None:
    [command] = keys_of("neumann.service")["ExecStart"]
    assert f"starts `{command.removeprefix('/opt/neumann/bin/')}`" in (DOCS / "guides/deploy.md").read_text()
    program, *flags = shlex.split(command)
    assert program == HOME + "neumann"
    arguments = server.parser().parse_args(flags)
    assert (arguments.config, arguments.bootstrap) == (settings.DEFAULT_PATH, True)


def test_what_an_operator_has_to_fix_is_not_started_again() -> None:
    keys = keys_of("neumann.service")
    held = set(keys["RestartPreventExitStatus"][0].split())
    assert keys["Restart"] == ["on-failure"]
    assert held == codes_of(Corrupt, WrongHistory, FormatTooNew, RefusedByState)
    assert not held & codes_of(NeumannError, StorageFailed, InUse, Unavailable, DiskFull)


def test_a_node_is_started_again_until_its_address_is_up() -> None:
    keys = keys_of("neumann.service")
    assert codes_of(ConfigError).isdisjoint(keys["RestartPreventExitStatus"][0].split())
    assert keys["StartLimitIntervalSec"] == ["0"]


def test_the_helpers_of_a_node_are_not_signalled() -> None:
    """A helper process that SIGTERM ends in the middle of a flush is StorageFailed to its node."""
    assert keys_of("neumann.service")["KillMode"] == ["mixed"]


def test_a_helper_that_is_killed_for_lack_of_memory_does_not_stop_the_node() -> None:
    assert keys_of("neumann.service")["OOMPolicy"] == ["continue"]


def test_the_start_of_a_node_depends_on_no_mount() -> None:
    """systemd resolves the paths in these settings before the start, and fails if one is on a dead mount."""
    assert not [key for key in keys_of("neumann.service") if key.endswith(("Paths", "MountsFor"))]


def test_the_periodic_scripts_are_executable() -> None:
    """tests/procedures/test_cron_recipes.py runs them."""
    assert {path.name for path in (DEPLOY / "periodic").iterdir() if os.access(path, os.X_OK)} == PERIODIC


def test_every_script_has_its_timer_in_the_service() -> None:
    text = (DEPLOY / "systemd/neumann-periodic@.service").read_text()
    assert set(re.findall(r"neumann-periodic@([a-z-]+)\.timer", text)) == PERIODIC
