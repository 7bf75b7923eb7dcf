"""The top level of `neumann-admin`: it finds and runs a command, prints the help, and reports errors.

`run` hands the command line to the click group `group`, whose commands are listed in command_table.py. A
command's module is imported only when it is needed: an archive_command runs for every segment, and must not
load what a restore needs. A failure becomes one line on standard error (JSON with --format json), and the
exit code of the error's class.

click sets `ctx.resilient_parsing` during shell completion. Parsing must then neither print nor fail.
"""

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
from neumann.cli.command_table import ALIASES, CHECKS, COMMANDS, COMMANDS_BY_NAME, COMMON, PROGRAM, example_of
from neumann.config.urls import hide_passwords
from neumann.errors import BadInput, NeumannError, StorageFailed
from neumann.hints import hint

COMPLETION_VARIABLE = "_NEUMANN_ADMIN_COMPLETE"
"""If it is set, click prints completions for a shell and does nothing else."""
_HELP_ALL = "neumann.help_all"
"""The key in click's `ctx.meta` that selects the long help."""

_STANDARD_TOOLS_NOTE = """\
Backups with your own tools also use cluster-status, cluster-info, stats,
pause-writes, resume-writes, verify-checksums, wal-replay and init-cluster.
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


class _LazyCommands(Mapping[str, click.Command]):
    """The commands by name. Looking one up imports its module."""

    def __getitem__(self, name: str) -> click.Command:
        module_name, _ = COMMANDS_BY_NAME[name]
        module = importlib.import_module(module_name)

        # `subcommand` replaces each function by a list of commands, one for each of its names.
        items = [item for value in vars(module).values() if isinstance(value, list) for item in value]
        return next(item for item in items if isinstance(item, click.Command) and item.name == name)

    def __iter__(self) -> Iterator[str]:
        return iter(COMMANDS_BY_NAME)

    def __len__(self) -> int:
        return len(COMMANDS_BY_NAME)


class _CommandGroup(click.Group):
    """A click group with a short and a long help, examples, and suggestions for mistyped commands."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not args and not ctx.resilient_parsing:  # click would raise the help as a usage error.
            click.echo(ctx.get_help())
            ctx.exit(BadInput.exit_code)
        return super().parse_args(ctx, _move_command_first(args))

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
            f"\n{_STANDARD_TOOLS_NOTE}{PROGRAM} --help-all lists all commands. COMMAND --help explains one.\n"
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
            self.parse_args(ctx, list(args))  # This handles `-- --help` before it is refused as a command.
        _refuse_unknown_command(args)
        return super().resolve_command(ctx, args)


def _move_command_first(args: list[str]) -> list[str]:
    """Let common options precede the command: `--admin URL status` becomes `status --admin URL`."""
    # The command `completion` has exactly the common options, and is already imported.
    is_flag_by_option = {
        option: param.is_flag
        for param in completion[0].params
        if isinstance(param, click.Option)
        for option in param.opts
    }

    position = 0
    while position < len(args):
        option, equals, _ = args[position].partition("=")
        if option not in is_flag_by_option:
            return [args[position], *args[:position], *args[position + 1 :]]
        position += 1 if equals or is_flag_by_option[option] else 2
    return list(args)


def _refuse_unknown_command(args: list[str]) -> None:
    """Raise BadInput with a suggestion if the command is unknown, or lacks its hyphen (`backup list`)."""
    name = args[0]
    # A restore replaces a node's state, so a mistyped backup command must not lead to it.
    candidates = [known for known in COMMANDS_BY_NAME if known != "backup-restore"]

    # These two take no argument. After other commands, as in `delete all KEY`, the next word may be one.
    may_lack_hyphen = name in ("backup", "snapshot") or name not in COMMANDS_BY_NAME
    if may_lack_hyphen and len(args) > 1:
        meant = f"{name}-{args[1]}"
        if meant in candidates:
            raise BadInput(f"no such command '{name} {args[1]}'", remedy=hint(meant, candidates))

    if name not in COMMANDS_BY_NAME:
        remedy = hint(name, candidates, see=f"{PROGRAM} --help-all", synonyms=_SYNONYMS)
        raise BadInput(f"no such command {hide_passwords(name)!r}", remedy=remedy)


def _print_long_help(ctx: click.Context, _: click.Parameter, is_given: bool) -> None:
    if is_given and not ctx.resilient_parsing:
        ctx.meta[_HELP_ALL] = True
        click.echo(ctx.get_help())
        ctx.exit()


@click.group(
    cls=_CommandGroup,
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
    program = click.get_current_context().find_root().command
    source = completion_class(program, {}, PROGRAM, COMPLETION_VARIABLE).source()
    call.show({"shell": shell, "script": source}, lambda: source)


def run() -> None:
    """Run the command line and exit."""
    output.keep_standard_streams()
    output.complete_partial_writes()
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
    return BadInput(hide_passwords(error.format_message()).rstrip("."), remedy=f"see {see}")


def _exit_with(error: NeumannError) -> None:
    if "json" in _format_given():
        body = {"error": error.message, "code": error.code, "remedy": error.remedy, "detail": error.detail}
        sys.stderr.write(output.one_line(json.dumps(body, ensure_ascii=False)) + "\n")
    else:
        sys.stderr.write(f"neumann-admin: {output.message(error)}\n")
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
