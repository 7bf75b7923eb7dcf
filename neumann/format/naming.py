"""Names the programs that write to the log, so that its readers can tell who made a change.

A *writer* is one run of a program, shown as `name:run`, such as `billing:42`. A *selector* is a value of
`--writer`: `billing:42` selects that run, and `billing` all runs of the program.

A *naming entry* in the log ties a client's session to its writer. It is an ordinary batch with one check,
whose key carries the information. So it writes no row, and nodes of every release accept it.
"""

import re
from typing import NamedTuple

from neumann.errors import BadInput
from neumann.format.command import ABSENT, BATCH, CHECK, encode_batch

WRITER_TABLE = "neumann_writer"
UNNAMED = "unnamed"
WITHOUT_SESSION = f"{UNNAMED}:0"
NAME_CHARACTERS_MAX = 100

# The key of a naming entry: "<session> <run> <name>".
_KEY = re.compile(r"([0-9]{1,20}) ([0-9]{1,20}) (.+)")


class ProgramRun(NamedTuple):
    """One run of a program. `run` is the id of its first session, or 0 for the writes without a session."""

    name: str
    run: int

    def __str__(self) -> str:
        return f"{self.name}:{self.run}" if self.run else self.name


def program_of(writer: str) -> str:
    """Return the selector for all runs of this writer's program.

    Sessions without a name are unrelated to each other, so each counts as a program of its own.
    """
    name, _, _ = writer.partition(":")
    return exact_selector(writer) if name == UNNAMED else name


def exact_selector(writer: str) -> str:
    """Return the selector for this run and no other."""
    return WITHOUT_SESSION if writer == UNNAMED else writer


def selects_program(selector: str, program: str) -> bool:
    """Return whether a value of --writer selects all runs of a program, as `program_of` names it.

    `unnamed` includes the writes over HTTP whose sender gave no name.
    """
    if selector == UNNAMED:
        return program == WITHOUT_SESSION or is_default_http_name(program)
    return selector == program


def is_default_http_name(name: str) -> bool:
    """Return whether a name has the form `http/PRODUCT@WHO`, which a node gives to a client that sent none.

    Like every name, it has no colon: `name_like` replaces those of an IPv6 address.
    """
    return name.startswith("http/") and "@" in name


def checked_name(name: object) -> str:
    """Return a name that a user chose, or raise BadInput."""
    if not isinstance(name, str) or not _is_name(name):
        raise BadInput(
            f"invalid writer {name!r:.120}",
            remedy=f"use 1 to {NAME_CHARACTERS_MAX} printable characters without a colon; "
            f"{UNNAMED!r} is reserved",
        )
    return name


def name_like(text: str) -> str:
    """Return a valid name that resembles any text, such as the name of a file."""
    name = "".join(char if _is_name(char) else "_" for char in text[:NAME_CHARACTERS_MAX])
    return name if _is_name(name) else f"{name}_"


def _is_name(text: str) -> bool:
    return 0 < len(text) <= NAME_CHARACTERS_MAX and text.isprintable() and ":" not in text and text != UNNAMED


def encode_naming(session: int, writer: ProgramRun) -> bytes:
    """Return the command that names a session."""
    return encode_batch([(CHECK, WRITER_TABLE, f"{session} {writer.run} {writer.name}", (ABSENT,), None)])


def read_naming(command: object) -> tuple[int, ProgramRun] | None:
    """Return the session that a decoded command names, and its writer. None for any other command."""
    match command:
        # The shape of a batch that has no session of its own, and exactly one operation (command.py).
        case (op, _, _, _, 0, _, ((row_op, table, str() as key, _, _),)):
            if (op, row_op, table) == (BATCH, CHECK, WRITER_TABLE) and (parts := _KEY.fullmatch(key)):
                session, run, name = parts.groups()
                if int(run) and _is_name(name):
                    return int(session), ProgramRun(name, int(run))
    return None
