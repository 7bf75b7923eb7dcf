"""Turns the errors of SQLite into errors for the author of a statement. `engine` is the apsw module."""

import re
from typing import Any

from neumann.errors import BadInput, NeumannError, TooLarge
from neumann.storage.query.database import (
    HOW_TO_WRITE,
    LIKE_PATTERN_BYTES_MAX,
    ONLY_READS,
    Database,
    list_names,
)
from neumann.storage.query.execution import as_written
from neumann.storage.query.result import UNKNOWN_TABLE

OUT_OF_MEMORY = "the running queries need more memory than SQL may use"
HOW_TO_BIND = (
    "write the value in place of the parameter, as in state = 'paid', or pass params: "
    "a list with one value for each ?, or a map for :name"
)
_SYNTAX_ERROR = re.compile(r'near "(\w+)": syntax error')
_WRITE = re.compile(r"table .* may not be modified|virtual tables may not be \w+", re.DOTALL)
"""SQLite refuses these writes before it asks the authorizer in database.py."""


def refusal(engine: Any, error: Exception, database: Database) -> NeumannError:
    """Translate an error of SQLite into a NeumannError, with a remedy where one is known."""
    text = as_written(str(error))
    if text == 'near "?": syntax error':  # A template's placeholders have become `?` too.
        remedy = "a parameter is only a value; write names and keywords, such as DESC, in the statement"
        return BadInput(f"SQL: {text}", remedy=remedy)
    if "..." in database.sql and "syntax error" in text:
        remedy = f"write a table's name in place of ...; {database.tables_here()}"
        return BadInput(f"SQL: {text}", remedy=remedy)
    if (near := _SYNTAX_ERROR.fullmatch(text)) and near[1].upper() in engine.keywords:
        remedy = f'{near[1]} is a keyword; if it is meant as a name, put it in double quotes: "{near[1]}"'
        return BadInput(f"SQL: {text}", remedy=remedy)
    if isinstance(error, engine.BindingsError):
        return BadInput(f"SQL: {text}", remedy=HOW_TO_BIND)
    if text.startswith("no such table: "):
        name = text.partition(": ")[2]
        if name in database.view.tables():  # to SQL, a.b is the table b of the database a
            return BadInput(f"the table {name} needs quotes", remedy=f'write "{name}"')
        return BadInput(
            f"the table {name} is unknown or empty",
            remedy=database.tables_here(),
            detail={"reason": UNKNOWN_TABLE, "table": name.removeprefix("main.")},
        )
    if "no such column" in text:
        columns = [f"{table} has {list_names(names)}" for table, names in database.declared.items()]
        return BadInput(f"SQL: {text}", remedy="; ".join(columns))
    if text.startswith("ambiguous column name: "):
        column = text.partition(": ")[2].rpartition(".")[2]
        example = f"a.{column}" if column.isidentifier() else f'a."{column}"'
        remedy = f"give each table its own alias, as in FROM t AS a, and write {example}"
        return BadInput(f"SQL: {text}", remedy=remedy)
    if text == "ON clause references tables to its right":
        return BadInput(f"SQL: {text}", remedy="qualify each column in ON, and join its table earlier")
    if _WRITE.fullmatch(text):
        return BadInput(ONLY_READS, remedy=HOW_TO_WRITE)
    if text == "LIKE or GLOB pattern too complex":
        message = f"a pattern of LIKE or GLOB has more than {LIKE_PATTERN_BYTES_MAX} bytes"
        return TooLarge(message, remedy="shorten it, or compare with = or instr")

    if isinstance(error, engine.NoMemError):
        return TooLarge(OUT_OF_MEMORY)
    if isinstance(error, engine.TooBigError):
        return TooLarge(f"SQL: {text}")
    if is_temporary_file_error(engine, error):
        what = f"SQLite can't use its temporary file for this query: {text}"
        return NeumannError(what, remedy="free disk space in /tmp, or sort and group less")
    return BadInput(f"SQL: {text}")


def is_temporary_file_error(engine: Any, error: Exception) -> bool:
    return isinstance(error, engine.FullError | engine.IOError | engine.CantOpenError)
