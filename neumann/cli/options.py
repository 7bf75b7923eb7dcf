"""The options that name what a command works on, and the functions that resolve and open it.

Three decorators each add a group of options, which the command receives as one tuple:

    @archive_options   archive: ArchiveOptions   where the backups and the archived log are
    @target_options    target: TargetOptions     the recovery target
    @node_options      node: NodeOptions         a data directory, and the name and address of its node

Locations come from the flags, or else from the configuration. A node's name may also come from its data
directory. None of this needs a server, but `query_cluster` asks one what it knows about the archive.

Functions import what only they need, so that short commands start fast.
"""

from __future__ import annotations

import contextlib
import functools
import re
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from neumann.backends.location import resolve
from neumann.backends.router import Backends
from neumann.cli import settings
from neumann.cli.call import Call, key_option
from neumann.config import Config, NodeConfig
from neumann.env.disk import RealDisk
from neumann.env.files import read_file
from neumann.env.owner import check_links, giving_leftovers_to_owner
from neumann.errors import BadInput, ConfigError, Corrupt, NeumannError, Unavailable
from neumann.format.names import Paths

if TYPE_CHECKING:
    from neumann.backup.archive.running import Running
    from neumann.backup.archive.sources import Source
    from neumann.backup.archive.targets import Target
    from neumann.backup.files.repository import RepositoryFiles
    from neumann.backup.restorable.coverage import ClusterView

_QUERY_TIMEOUT_S = 3.0
"""How long a command waits for a node that it can do without."""
_UNKNOWN_TIMELINE = "the timeline of the running cluster is unknown"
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


# --- locations -----------------------------------------------------------------------------------


def open_backends(profile: str = "") -> contextlib.closing[Backends]:
    """Open access to local files, other hosts and object stores, for use in a `with` statement."""
    return contextlib.closing(Backends(RealDisk(), profile=profile))


def checked_location(path: str | None) -> str:
    """Resolve a location to read from, like `resolve_location`, and check it if it is a local directory.

    Its content is untrusted, so this raises RefusedByState if a link in it leads out of it.
    """
    location = resolve_location(path)
    if location.startswith("/"):
        check_links(
            location, "name the directory that it leads to: --wal-dir, --snapshot-dir", _ARCHIVE_ENTRIES
        )
    return location


_ARCHIVE_ENTRIES = re.compile(
    r"wal|snapshots|tables|records|raft|store|encrypted|latest|manifest|\d+-\d+|.+\.(wal|part|history|table|manifest)"
)
"""The directory entries whose links are checked. An operator may keep other things beside them."""


def resolve_location(path: str | None) -> str:
    """Make a local path absolute. `host:path` and URLs stay as they are, and no path gives ""."""
    return resolve(path) if path else ""


# --- an archive ----------------------------------------------------------------------------------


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


def configured_repo(call: Call, archive: ArchiveOptions) -> str:
    """Return the location of the repository to use, or "" if there is none.

    That is --repo, or the default of `Call.backup` if neither --repo nor --wal-dir is given.
    """
    if archive.repo or archive.wal_dir:
        return checked_location(archive.repo)
    # The default repository is the operator's own and may be built with links, so they are not checked.
    return resolve_location(call.backup.repo)


def source_repo(call: Call, archive: ArchiveOptions, data_dir: str | None) -> str:
    """Return `configured_repo`, for a command that cannot work without an archive.

    If no archive is named but the store in `data_dir` records a repository, raises BadInput to suggest it.
    """
    repo = configured_repo(call, archive)
    if not repo and not archive.is_given and data_dir is not None:
        from neumann.cli.store_repository import error_with_suggestion

        if (error := error_with_suggestion(settings.absolute(data_dir))) is not None:
            raise error
    return repo


def check_default_repository(call: Call, repository: RepositoryFiles, data_dir: str | None) -> None:
    """Warn if the repository that is used without --repo is not that of the store in --data-dir."""
    if data_dir is not None and call.config is not None and call.backup.repo == call.config.backup.repo:
        from neumann.cli.store_repository import warn_of_other_cluster

        warn_of_other_cluster(settings.absolute(data_dir), repository.backend)


def find_source(call: Call, files: Backends, archive: ArchiveOptions) -> Source:
    """Return the directories of an archive. Raise BadInput or NotFound if the options name no archive."""
    from neumann.backup.archive.sources import source

    repo = source_repo(call, archive, call.node_dir)
    if repo:
        files.repository(repo, call.key_file)  # From now on, `files` uses the key for paths in `repo`.
    return source(
        files,
        repo=repo,
        wal_dir=checked_location(archive.wal_dir),
        snapshot_dir=checked_location(archive.snapshot_dir),
    )


def repo_option(function: Any) -> Any:
    """Add --repo and --encryption-key-file."""
    text = "Repository: DIR, HOST:PATH or s3://BUCKET/... Default: the configured one."
    return click.option("--repo", metavar="R", help=text)(key_option(function))


@contextlib.contextmanager
def open_repository(
    call: Call, repo: str | None, *, create: bool = False, may_be_new: bool = False, profile: str = ""
) -> Iterator[RepositoryFiles]:
    """Open the repository `repo`, or the configured one. With `create`, first create its directory."""
    from neumann.backup.files import access
    from neumann.runtime import file_env

    name = resolve_location(repo) or source_repo(call, ArchiveOptions(), call.node_dir)
    if not name:
        raise BadInput(
            "no repository is named",
            remedy="give --repo R, or --config FILE of a node that sets [backup] protect or repo, "
            "or --data-dir of a protected store that is open",
        )

    with open_backends(profile) as files:
        files.outlast_outages()
        if create:
            files.backend(name).make_directory()
        repository = access.open_repository(file_env(files), name, call.key_file, may_be_new=may_be_new)
        if not repo:
            check_default_repository(call, repository, call.node_dir)
        yield repository


@contextlib.contextmanager
def open_archive(call: Call, repo: str) -> Iterator[tuple[Backends, RepositoryFiles | None]]:
    """Yield the file access and the repository that a restore reads from.

    If `repo` is "", as with --wal-dir, the repository is None.
    """
    if repo:
        with open_repository(call, repo) as repository:
            yield repository.files, repository
    else:
        with open_backends() as files:
            files.outlast_outages()
            yield files, None


# --- the running cluster -------------------------------------------------------------------------


def query_cluster(call: Call, timeout_s: float = _QUERY_TIMEOUT_S) -> ClusterView:
    """Return what the configured node knows about its archive: from its status, or else its data directory.

    A failed request is returned in `failure`, not raised. The default timeout suits a command that can do
    without the node, as in a disaster.
    """
    from neumann.backup.restorable.coverage import NO_CLUSTER, ClusterView, archived_on_disk, cluster_in

    if call.admin is None and call.config is None and call.node_dir is None:
        return NO_CLUSTER

    try:
        return cluster_in(replace(call, timeout_s=min(call.timeout_s, timeout_s)).status())
    except NeumannError as error:
        stored = archived_on_disk(RealDisk(), Paths(call.config.node.data_dir)) if call.config else None
        return ClusterView(stored, failure=error)


def running_timeline(call: Call, *, is_guard: bool = False) -> Running:
    """Return the timeline of the configured node, if it runs. Warn if a node is there but does not report it.

    Pass `is_guard` if the result protects the cluster's backups from this command, as in `expire`. A slow
    node then gets the whole --timeout, after which this raises Unavailable.
    """
    from neumann.cli.http_client import is_unanswered

    cluster = query_cluster(call, call.timeout_s if is_guard else _QUERY_TIMEOUT_S)
    failure = cluster.failure
    if failure is None:
        return cluster.running

    if is_guard and is_unanswered(failure):
        raise Unavailable(
            f"nothing was changed, because {_UNKNOWN_TIMELINE}: {failure.message}",
            remedy="give a longer --timeout, or name another node with --admin",
        ) from failure
    if cluster.refusal is not None or is_unanswered(failure):  # A node that is simply down needs no warning.
        call.note(f"{_UNKNOWN_TIMELINE}: {failure}")
    return cluster.running


# --- a node --------------------------------------------------------------------------------------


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


def find_node(call: Call, node: NodeOptions, *, needed: bool = True) -> Config:
    """Return the configuration of the node to work on, with these options applied.

    Raises ConfigError if the node is `needed`, and its directory or name is unknown. Otherwise defaults fill
    the gaps.
    """
    config = call.config or Config(node=NodeConfig(id=""))
    if needed and node.data_dir is None and call.config is None:
        raise ConfigError("no data directory is named", remedy="give --data-dir, or --config FILE")

    root = settings.absolute(node.data_dir or config.node.data_dir)
    node_id = node.node_id or config.node.id or _node_id_in(root)
    if needed and not node_id:
        raise ConfigError("this node has no name", remedy="give --node-id, or --config FILE")

    advertise = node.advertise or config.node.advertise
    node_config = replace(config.node, id=node_id or "n1", data_dir=root, advertise=advertise)
    return replace(config, node=node_config)


@contextlib.contextmanager
def changing(root: str) -> Iterator[None]:
    """Guard a block that replaces the state in the data directory `root`.

    The directory is refused if a link leads out of it. Ctrl-C becomes an error that says whether the state
    was replaced.
    """
    check_links(root)
    identity_before = _read_identity(root)
    try:
        with giving_leftovers_to_owner(root):
            yield
    except KeyboardInterrupt:
        raise _interruption_error(root, identity_before) from None


def _interruption_error(root: str, identity_before: bytes) -> NeumannError:
    """Return an error that says how far the replacement of the state has come, and how to continue."""
    identity_now = _read_identity(root)
    if RealDisk().exists(Paths(root).journal):  # The renames that install the new state are unfinished.
        outcome = f"the state in {root} is being replaced"
        remedy = "start the node: it finishes that first"
    elif identity_now == identity_before:
        outcome = f"raft/ and store/ of {root} are unchanged"
        remedy = "run the command again"
    else:
        outcome = f"it was done: raft/ and store/ of {root} are replaced"
        remedy = "start the node to continue; neumann-admin aside-list shows what was there before"
    return NeumannError(f"interrupted; {outcome}", remedy=remedy)


def _read_identity(root: str) -> bytes:
    """Return the identity of the member in `root`, or b"" if none is readable. Each new state has its own."""
    paths = Paths(root)
    try:
        return read_file(RealDisk(), paths.identity) if RealDisk().exists(paths.vote) else b""
    except (OSError, Corrupt):
        return b""


def _node_id_in(root: str) -> str:
    from neumann.backup.data_directory.adopt import stored_node_id

    return stored_node_id(RealDisk(), root)
