"""The headings in the `--help` of commands that have many options. The usual options come first."""

from __future__ import annotations

import click

Groups = dict[str, str]
"""A heading -> its options, separated by spaces."""

_CONNECTION = "--admin --config --token-file --ca-file --timeout"
_LOG = "--repo --encryption-key-file --timeline"

GROUPS: dict[str, Groups] = {
    "restore": {
        "Recovery target": "--until --until-index --until-name --exclusive --timeline",
        "Source": "--repo --encryption-key-file --wal-dir --snapshot-dir --include-tail",
        "Destination": "--to --data-dir --node-id --advertise",
        "Preview and confirmation": "--dry-run --yes --again --if-log-end",
        "The restored store": "--make-latest --start-paused --as-new-cluster --index-jump",
        "Speed": "--delta --jobs",
        "Connection": _CONNECTION,
    },
    "revert": {
        "Which changes": "--writer --from --to --table --where --changed --only --prefix --prefix-json",
        "How to undo them": "--confirm --field --skip-conflicts --merge --by-value --undo-file",
        "Where to read them": f"{_LOG} --input --encoding",
        "Connection": f"--data-dir --connect {_CONNECTION}",
    },
    "history": {
        "Which changes": "--writer --from --to --field --where --changed --only --key-json",
        "Where to read them": _LOG,
        "Connection": f"--data-dir {_CONNECTION}",
    },
}


def write_options(groups: Groups, ctx: click.Context, formatter: click.HelpFormatter) -> None:
    """Write each group under its heading, and then the options that are in no group."""
    records = {
        param.opts[0]: record
        for param in ctx.command.get_params(ctx)
        if isinstance(param, click.Option) and (record := param.get_help_record(ctx))
    }
    for heading, options in groups.items():
        with formatter.section(heading):
            formatter.write_dl([records.pop(option) for option in options.split()])
    with formatter.section("Other options" if groups else "Options"):
        formatter.write_dl(list(records.values()))
