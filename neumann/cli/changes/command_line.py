"""Repeats the running command with other options, for the user to paste."""

import click
from click.core import ParameterSource

from neumann.remedy import admin_command


def this_command(**replaced: object) -> str:
    """Return this command line with some parameters replaced. None removes one."""
    context = click.get_current_context()
    words: list[object] = []
    arguments: list[str] = []
    for param in context.command.params:
        name = param.name or ""
        is_given = context.get_parameter_source(name) is ParameterSource.COMMANDLINE
        value = replaced.get(name, context.params[name] if is_given else None)
        if isinstance(param, click.Argument) and value is not None:
            arguments.append(str(value))
        elif value is True:
            words.append(param.opts[0])
        elif value is not None:
            for one in value if isinstance(value, tuple) else (value,):
                words += [param.opts[0], one]
    if any(argument.startswith("-") for argument in arguments):
        words.append("--")
    return admin_command(context.command.name, *words, *arguments)
