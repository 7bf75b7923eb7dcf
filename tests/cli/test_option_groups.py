"""The help of a command with many options groups them, and loses none."""

import re

import click
import pytest
from click.testing import CliRunner

from neumann.cli.commands import group

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("name", "first_option"),
    [("restore", "--until"), ("wal-replay", "--until"), ("revert", "--writer"), ("history", "--writer")],
)
def test_the_usual_option_comes_first_and_each_is_listed_once(name, first_option):
    text = CliRunner().invoke(group, [name, "--help"], catch_exceptions=False).output

    _, *sections = re.split(r"(?m)^\w.*:$", text)
    groups = [re.findall(r"(?m)^  (?!--help)(--[\w-]+)", section) for section in sections]
    declared = [param.opts[0] for param in group.commands[name].params if isinstance(param, click.Option)]

    listed = [option for options in groups for option in options]
    assert sorted(listed) == sorted(declared)
    assert groups[0][0] == first_option
    assert max(map(len, groups)) <= 10, "a group has too many options"
