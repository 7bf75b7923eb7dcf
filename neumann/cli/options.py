"""Declares the options that name what a command works on.

Three decorators each add a group of options, which the command receives as one tuple:

    @archive_options   archive: ArchiveOptions   where the backups and the archived log are
    @target_options    target: TargetOptions     the recovery target
    @node_options      node: NodeOptions         a data directory, and the name and address of its node

The tuples hold the values as they were given. locations.py and data_directory.py fill in the defaults.
"""

from __future__ import annotations

import functools
import time
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from neumann.cli.call import key_option

if TYPE_CHECKING:
    from neumann.backup.archive.targets import Target

_ARCHIVE_OPTIONS = (
    click.option(
        "--repo", metavar="R", help="Repository with wal/ and snapshots/: DIR, HOST:PATH or s3://BUCKET/..."
    ),
    click.option("--wal-dir", metavar="W", help="Archive of the log."),
    click.option("--snapshot-dir", metavar="S", help="Published snapshots, with --wal-dir."),
    key_option,
)
_TARGET_OPTIONS = (
    click.option(
        "--until",
        metavar="TIME|latest",
        help='A time with its zone, or like "10 minutes ago". Entries of exactly this time are included.',
    ),
    click.option("--until-index", type=click.IntRange(0), metavar="N", help="The last entry to restore."),
    click.option("--until-name", metavar="NAME", help="A restore point, or the name or id of a backup."),
    click.option("--exclusive", is_flag=True, help="Stop just before the target."),
    click.option(
        "--timeline",
        default="",
        metavar="T",
        help="The timeline to follow, if history has forked or the archive holds two clusters.",
    ),
)
_NODE_OPTIONS = (
    click.option("--data-dir", metavar="DIR", help="Data directory. Default: the configured one."),
    click.option(
        "--node-id",
        metavar="ID",
        help="Name of the node. Default: the configured one, or that of the directory.",
    ),
    click.option("--advertise", metavar="H:P", help="Address that peers dial. Default: as configured."),
)


def _add_option_group(options: tuple[Any, ...], parameter: str, tuple_type: Any, function: Any) -> Any:
    """Add click `options` to a command, which receives their values as one NamedTuple in `parameter`."""

    @functools.wraps(function)
    def run(*args: Any, **given: Any) -> None:
        values = [given.pop(field) for field in tuple_type._fields]
        function(*args, **given, **{parameter: tuple_type(*values)})

    for option in reversed(options):
        run = option(run)
    return run


class ArchiveOptions(NamedTuple):
    """--repo, --wal-dir and --snapshot-dir, as they were given."""

    repo: str | None = None
    wal_dir: str | None = None
    snapshot_dir: str | None = None

    @property
    def is_given(self) -> bool:
        """Whether any of them was given."""
        return self != ArchiveOptions()


archive_options = functools.partial(_add_option_group, _ARCHIVE_OPTIONS, "archive", ArchiveOptions)


class TargetOptions(NamedTuple):
    """The recovery target, as it was given, and the timeline."""

    until: str | None = None
    until_index: int | None = None
    until_name: str | None = None
    exclusive: bool = False
    timeline: str = ""

    @property
    def is_given(self) -> bool:
        """Whether any of them was given."""
        return self != TargetOptions()

    def parse(self, backup: str | None = None) -> Target:
        """Return the target that these options or `backup` name. Raise BadInput unless there is just one."""
        from neumann.backup.archive.targets import parse_target

        named = self.until, self.until_index, self.until_name
        return parse_target(*named, self.exclusive, backup=backup, now_ns=time.time_ns())


target_options = functools.partial(_add_option_group, _TARGET_OPTIONS, "target", TargetOptions)


def repo_option(function: Any) -> Any:
    """Add --repo and --encryption-key-file."""
    text = "Repository: DIR, HOST:PATH or s3://BUCKET/... Default: the configured one."
    return click.option("--repo", metavar="R", help=text)(key_option(function))


class NodeOptions(NamedTuple):
    """--data-dir, --node-id and --advertise, as they were given."""

    data_dir: str | None = None
    node_id: str | None = None
    advertise: str | None = None


node_options = functools.partial(_add_option_group, _NODE_OPTIONS, "node", NodeOptions)
if_log_end_option = click.option(
    "--if-log-end",
    type=click.IntRange(0),
    metavar="N",
    help="Abort unless the last log index is N. Guards against running outdated recovery instructions.",
)
