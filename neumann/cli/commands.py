"""The commands of `neumann-admin` with their headings, examples and modules, and the exit on an error.

A command's module is imported when it is called: an archive_command runs for every segment, and must not load
what a restore needs. A failure is one line on standard error (JSON with --format json) and the exit code of
its class.
"""

from __future__ import annotations

import importlib
import json
import os
import sys
from collections.abc import Iterator, Mapping

import click
from click.shell_completion import get_completion_class

from neumann import __version__
from neumann.cli import output
from neumann.cli.call import Call, subcommand
from neumann.errors import BadInput, NeumannError, StorageFailed
from neumann.hints import hint

PROGRAM = "neumann-admin"
COMPLETION_VARIABLE = "_NEUMANN_ADMIN_COMPLETE"
"""If it is set, click prints completions for a shell and does nothing else."""
_HELP_ALL = "neumann.help_all"
"""The key in click's `ctx.meta` that selects the long help."""

COMMANDS: dict[str, dict[str, tuple[str, str]]] = {
    "Cluster": {
        "status": ("neumann.cli.status", "$0"),
        "cluster-status": ("neumann.cli.status", "$0 --wait 60 --for voters=3"),
        "cluster-info": ("neumann.cli.cluster", "$0 --output metadata.json"),
        "member-list": ("neumann.cli.cluster", "$0 --format json"),
        "member-add": ("neumann.cli.cluster", "$0 n4=10.0.0.4:7878 --learner"),
        "member-promote": ("neumann.cli.cluster", "$0 n4"),
        "member-remove": ("neumann.cli.cluster", "$0 n1"),
        "leader-transfer": ("neumann.cli.cluster", "$0 --to n2"),
        "reload": ("neumann.cli.cluster", "$0"),
        "config-check": ("neumann.cli.cluster", "$0 /etc/neumann/config.toml"),
        "cert-create": ("neumann.cli.credentials", "$0 --dir certs n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3"),
        "token-create": ("neumann.cli.credentials", "$0 nightly-backup backup --tokens-file tokens"),
    },
    "Data": {
        "get": ("neumann.cli.rows.data", "$0 cities berlin"),
        "put": ("neumann.cli.rows.data", '$0 cities berlin \'{"country": "DE"}\' --if-absent'),
        "delete": ("neumann.cli.rows.data", "$0 cities berlin --if-revision 17"),
        "tables": ("neumann.cli.rows.data", "$0"),
        "scan": ("neumann.cli.rows.data", "$0 cities --prefix ber --limit 10 --format json"),
        "watch": ("neumann.cli.rows.data", "$0 cities --prefix ber"),
        "query": ("neumann.cli.rows.query", '$0 "SELECT country, COUNT(*) FROM cities GROUP BY country"'),
        "delete-all": ("neumann.cli.rows.data", "$0 cities --prefix DE/"),
        "export": ("neumann.cli.rows.export", "$0 cities --until 2024-01-15T10:30:00Z --output cities.jsonl"),
        "import": ("neumann.cli.rows.import_rows", "$0 cities.jsonl --dry-run"),
        "jobs": ("neumann.cli.jobs", "$0 mail --failed --limit 10"),
        "stats": ("neumann.cli.rows.data", "$0 | grep total_entries"),
        "compact": ("neumann.cli.compact", "$0"),
        "pause-writes": ("neumann.cli.rows.data", '$0 --max 10m --reason "full backup"'),
        "resume-writes": ("neumann.cli.rows.data", "$0"),
    },
    "Undo": {
        "history": ("neumann.cli.changes.history", "$0 --writer offboard.py:8312"),
        "diff": ("neumann.cli.changes.diff", '$0 --from "15 minutes ago" --table orders'),
        "revert": ("neumann.cli.changes.revert", "$0 --writer offboard.py:8312"),
    },
    "Snapshots": {
        "snapshot": ("neumann.cli.backups.snapshots", "$0 --timeout 120"),
        "snapshot-list": ("neumann.cli.backups.snapshots", "$0 --dir /mnt/backup/snapshots"),
        "restore-point": ("neumann.cli.backups.snapshots", "$0 before-upgrade"),
    },
    "Archive": {
        "wal-push": ("neumann.cli.push", "$0 /var/lib/neumann/raft/wal/FILE.wal /mnt/backup/wal"),
        "wal-receive": ("neumann.cli.receive", "$0 backup:/backups/neumann/wal --status-interval 10"),
        "wal-list": ("neumann.cli.archive", "$0 --repo /mnt/backup"),
        "wal-verify": ("neumann.cli.archive", "$0 --repo /mnt/backup --since 2024-01-01T00:00:00Z"),
        "wal-search": (
            "neumann.cli.archive",
            "$0 --repo /mnt/backup --table cities --key berlin --op delete",
        ),
        "archive-flush": ("neumann.cli.archive", "$0 --timeout 60"),
        "archive-check": ("neumann.cli.archive", "$0 --repo /mnt/backup --timeout 60"),
        "archive-stop": ("neumann.cli.archive", '$0 --reason "no archive any more" --yes'),
    },
    "Backup": {
        "backup": ("neumann.cli.backups.backup", "$0 --repo /mnt/backup --name before-upgrade"),
        "verify": ("neumann.cli.backups.verify", "$0 --repo /mnt/backup --depth quick"),
        "backup-verify": ("neumann.cli.backups.verify", "$0 latest --repo /mnt/backup --restore"),
        "drill": (
            "neumann.cli.backups.verify",
            "$0 --repo /mnt/backup --textfile /var/lib/node_exporter/neumann.prom",
        ),
        "backup-list": ("neumann.cli.backups.listing", "$0 --repo /mnt/backup"),
        "backup-pin": ("neumann.cli.backups.retention", "$0 latest --until 2025-01-31"),
        "backup-delete": ("neumann.cli.backups.retention", "$0 before-upgrade --repo /mnt/backup"),
        "backup-copy": ("neumann.cli.backups.retention", "$0 offsite:/backups/neumann"),
        "expire": ("neumann.cli.backups.retention", "$0 --confirm"),
        "timeline-retire": ("neumann.cli.backups.retention", "$0 2-51d0 --repo /mnt/backup"),
        "key-create": ("neumann.cli.backups.keys", "$0 /etc/neumann/backup.key"),
        "key-change": ("neumann.cli.backups.keys", "$0 new.key --encryption-key-file old.key"),
    },
    "Recovery": {
        "restore": ("neumann.cli.restore", '$0 --repo /mnt/backup --until "10 minutes ago" --dry-run'),
        "init-cluster": ("neumann.cli.recovery", "$0 --bootstrap --yes"),
        "rejoin": ("neumann.cli.recovery", "$0 --data-dir /var/lib/neumann --yes"),
        "aside-list": ("neumann.cli.aside", "$0"),
        "aside-return": ("neumann.cli.aside", "$0 2024-01-15T103000Z --yes"),
        "aside-delete": ("neumann.cli.aside", "$0 2024-01-15T103000Z --yes"),
    },
    "Check": {
        "verify-checksums": (
            "neumann.cli.checks.verify_checksums",
            "$0 --data-dir /var/lib/neumann --content",
        ),
        "inspect": ("neumann.cli.checks.inspect", "$0 FILE.wal --entries --limit 20"),
    },
    "This program": {
        "completion": ("neumann.cli.commands", "source <($0 bash)"),
    },
}
"""Heading -> command -> (its module, an example), in the order of `neumann-admin --help-all`.
In an example, $0 stands for the program and the command."""

COMMANDS_BY_NAME = {name: entry for commands in COMMANDS.values() for name, entry in commands.items()}

ALIASES = {"backup": ("backup-create",), "restore": ("wal-replay", "backup-restore")}
"""The other names of a command."""
COMMANDS_BY_NAME |= {alias: COMMANDS_BY_NAME[name] for name, aliases in ALIASES.items() for alias in aliases}

CHECKS = {
    "Is the cluster protected now?": "status",
    "Does new log reach the repository?": "archive-check, after a change of the configuration",
    "Does a restore work?": "drill, daily",
    "Is the repository intact?": "verify, after a fault of its storage",
    "Is one backup, or the log, intact?": "backup-verify, wal-verify",
    "Are a node's own files intact?": "verify-checksums, after a fault of its disk",
}
"""A question -> the command that answers it. `neumann-admin --help-all` ends with this guide."""

COMMON = {
    "status": "Show the cluster, its members and its protection.",
    "backup": "Take a backup now.",
    "backup-list": "List the backups, and the times that can be restored.",
    "verify": "Check the backups and the log in a repository.",
    "history": "Show who changed which rows, and when.",
    "revert": "Undo those changes, and keep later writes.",
    "restore": "Restore a backup or a point in time.",
    "get": "Read a row.",
    "put": "Write a row.",
    "query": "Run a SQL query.",
    "export": "Write a table to a file, as it is now or was earlier.",
    "import": "Read rows from a file.",
    "reload": "Apply a changed configuration.",
}
"""The commands that the short `neumann-admin --help` lists, with their summaries."""

_RUNBOOK_NOTE = """\
The runbook also uses cluster-status, cluster-info, stats, pause-writes,
resume-writes, verify-checksums, wal-replay and init-cluster.
"""

_SYNONYMS = {
    "undo": "revert",
    "rollback": "revert",
    "backups": "backup-list",
    "members": "member-list",
    "snapshots": "snapshot-list",
}
"""Suggestions for words that users try, where a search by spelling finds no command, or the wrong one."""

_CONFIRMATIONS = {"--yes": "--confirm", "--confirm": "--yes"}
"""Options that users confuse: a command that prompts takes --yes, and one with a preview takes --confirm."""


def example_of(name: str) -> str:
    """Return a command line that shows how to use this command."""
    return COMMANDS_BY_NAME[name][1].replace("$0", f"{PROGRAM} {name}")


class _LazyCommands(Mapping[str, click.Command]):
    """The commands by name. Looking one up imports its module."""

    def __getitem__(self, name: str) -> click.Command:
        module = importlib.import_module(COMMANDS_BY_NAME[name][0])
        declared = [
            command for value in vars(module).values() if isinstance(value, list) for command in value
        ]
        return next(c for c in declared if isinstance(c, click.Command) and c.name == name)

    def __iter__(self) -> Iterator[str]:
        return iter(COMMANDS_BY_NAME)

    def __len__(self) -> int:
        return len(COMMANDS_BY_NAME)


class _Group(click.Group):
    """A click group with a short and a long help, examples, and suggestions for mistyped commands."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not args and not ctx.resilient_parsing:  # click's own handling differs between 8.1 and 8.2
            click.echo(ctx.get_help())
            ctx.exit(BadInput.exit_code)
        common = {
            option: param.is_flag
            for param in completion[0].params
            if isinstance(param, click.Option)
            for option in param.opts
        }
        at = 0
        while at < len(args) and args[at].partition("=")[0] in common:
            at += 1 if "=" in args[at] or common[args[at]] else 2
        return super().parse_args(ctx, [*args[at : at + 1], *args[:at], *args[at + 1 :]])

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        command = super().get_command(ctx, cmd_name)
        if command is not None:
            command.epilog = f"\b\nExample:\n  {example_of(cmd_name)}"  # \b keeps click from rewrapping it.
        return command

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the short help, or with --help-all the long one, which includes `format_commands`."""
        if ctx.meta.get(_HELP_ALL):
            super().format_options(ctx, formatter)
            return

        # The short help must fit one screen, so it names the two help options only in its last line.
        with formatter.section("Options"):
            formatter.write_dl([("--version", "Show the version and exit.")])
        with formatter.section("Common commands"):
            formatter.write_dl(list(COMMON.items()))
        formatter.write(
            f"\n{_RUNBOOK_NOTE}{PROGRAM} --help-all lists all commands. COMMAND --help explains one.\n"
        )

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for heading, names in COMMANDS.items():
            with formatter.section(heading):
                formatter.write_dl([(name, self._summary(name)) for name in names])
        with formatter.section("Which check to use"):
            formatter.write_dl(list(CHECKS.items()), col_max=max(map(len, CHECKS)))

    def _summary(self, name: str) -> str:
        aliases = f"(also {', '.join(ALIASES[name])}) " if name in ALIASES else ""
        return aliases + self.commands[name].get_short_help_str(200)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if ctx.resilient_parsing:
            return super().resolve_command(ctx, args)
        if args[0].startswith("-"):
            self.parse_args(ctx, list(args))  # This handles `-- --help`, which click 8.1 does not.
        # A restore replaces a node's state, so a mistyped backup command must not lead to it.
        known = [name for name in COMMANDS_BY_NAME if name != "backup-restore"]
        # These two take no argument. After other commands, as in `delete all KEY`, the next word may be one.
        takes_no_argument = args[0] in ("backup", "snapshot") or args[0] not in COMMANDS_BY_NAME
        if takes_no_argument and args[1:] and (meant := f"{args[0]}-{args[1]}") in known:
            raise BadInput(f"no such command '{args[0]} {args[1]}'", remedy=hint(meant, known))
        if args[0] not in COMMANDS_BY_NAME:
            remedy = hint(args[0], known, see=f"{PROGRAM} --help-all", synonyms=_SYNONYMS)
            raise BadInput(f"no such command {args[0]!r}", remedy=remedy)
        return super().resolve_command(ctx, args)


def _print_long_help(ctx: click.Context, _: click.Parameter, is_given: bool) -> None:
    if is_given and not ctx.resilient_parsing:
        ctx.meta[_HELP_ALL] = True
        click.echo(ctx.get_help())
        ctx.exit()


@click.group(
    cls=_Group,
    commands=_LazyCommands(),
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
)
@click.version_option(__version__, prog_name="neumann-admin", message="%(prog)s %(version)s")
@click.option(
    "--help-all", is_flag=True, expose_value=False, callback=_print_long_help, help="List all commands."
)
def group() -> None:
    """Operate a neumann cluster: inspect it, back it up, and restore it."""


@subcommand("completion")
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(call: Call, shell: str) -> None:
    """Print the completion script of a shell, for its start-up file."""
    completion_class = get_completion_class(shell)
    assert completion_class is not None, "click knows these three"
    source = completion_class(
        click.get_current_context().find_root().command, {}, PROGRAM, COMPLETION_VARIABLE
    ).source()
    call.show({"shell": shell, "script": source}, lambda: source)


def run() -> None:
    """Run the command line and exit."""
    output.keep_standard_streams()
    try:
        sys.exit(group.main(prog_name=PROGRAM, standalone_mode=False) or 0)
    except NeumannError as error:
        _exit_with(error)
    except click.UsageError as error:
        _exit_with(_usage_error(error))
    except click.Abort as error:
        # click raises Abort for a declined prompt and for Ctrl-C. Prompts come before any change, whereas
        # interrupted work may have made some.
        was_prompted = not isinstance(error.__cause__, KeyboardInterrupt)
        _exit_with(NeumannError("not confirmed; nothing was changed" if was_prompted else "interrupted"))
    except BrokenPipeError:
        # The reader has gone, as with `| head`. Keep Python's flush at exit from failing again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(NeumannError.exit_code)
    except OSError as error:
        output.drop_unwritten()
        _exit_with(StorageFailed(f"{error.filename or 'this machine'}: {error.strerror or error}"))


def _usage_error(error: click.UsageError) -> BadInput:
    """Convert an error of click's parser, and add a suggestion or a pointer to the help."""
    see = f"{error.ctx.command_path if error.ctx else PROGRAM} --help"
    if isinstance(error, click.NoSuchOption) and error.ctx:  # click would suggest any similar option
        params = error.ctx.command.get_params(error.ctx)
        known = [
            name for param in params for name in (*param.opts, *param.secondary_opts) if name.startswith("--")
        ]
        synonyms = {given: meant for given, meant in _CONFIRMATIONS.items() if meant in known}
        remedy = hint(error.option_name, known, see=see, synonyms=synonyms)
        return BadInput(error.message.rstrip("."), remedy=remedy)
    return BadInput(error.format_message().rstrip("."), remedy=f"see {see}")


def _exit_with(error: NeumannError) -> None:
    if "json" in _format_given():
        body = {"error": error.message, "code": error.code, "remedy": error.remedy, "detail": error.detail}
        sys.stderr.write(output.one_line(json.dumps(body, ensure_ascii=False)) + "\n")
    else:
        sys.stderr.write(f"neumann-admin: {output.one_line(error)}\n")
    sys.exit(error.exit_code)


def _format_given() -> str:
    """Return the --format of this command line, even if click could not parse the line."""
    words = sys.argv[1:]
    for word, following in zip(words, [*words[1:], ""], strict=True):
        if word == "--format":
            return following
        if word.startswith("--format="):
            return word.partition("=")[2]
    return "text"
