"""Builds commands for the user to paste, from the options of the command that is running."""

from collections.abc import Collection, Iterable, Mapping

import click
from click.core import ParameterSource

from neumann.remedy import shell_word

NODE_OPTIONS = ("--data-dir", "--admin", "--config", "--token-file", "--ca-file")
STORE_OPTIONS = (*NODE_OPTIONS, "--repo", "--encryption-key-file")
"""With these, another command finds the same node and repository."""


def command_text(words: Iterable[str]) -> str:
    """Return a command line of neumann-admin. The words are quoted, so they may come from stored rows."""
    return " ".join(map(shell_word, ["neumann-admin", *words]))


def this_command(**replaced: object) -> str:
    """Return this command line with some parameters replaced. None removes one."""
    command = click.get_current_context().command
    words: list[str] = []
    arguments: list[str] = []
    for param in command.params:
        if isinstance(param, click.Argument):
            arguments += _words_of(param, replaced)
        else:
            words += _words_of(param, replaced)

    if any(argument.startswith("-") for argument in arguments):
        words.append("--")  # Otherwise that argument would be parsed as an option.
    return command_text([command.name or "", *words, *arguments])


def given_options(options: Collection[str]) -> list[str]:
    """Return those of these options that are on this command line, with their values."""
    params = click.get_current_context().command.params
    return [word for param in params if param.opts[0] in options for word in _words_of(param, {})]


def _words_of(param: click.Parameter, replaced: Mapping[str, object]) -> list[str]:
    """Return the words that set this parameter, or none if it was neither given nor `replaced`."""
    context = click.get_current_context()
    name = param.name or ""
    is_given = context.get_parameter_source(name) is ParameterSource.COMMANDLINE
    value = replaced.get(name, context.params[name] if is_given else None)

    if value is None:
        return []
    if isinstance(param, click.Argument):
        return [str(value)]
    if value is True:
        return [param.opts[0]]
    values = value if isinstance(value, tuple) else (value,)
    return [word for item in values for word in (param.opts[0], str(item))]
