"""Resolves the names in a statement to stored tables and fields, while reading as few rows as possible.

SQLite gets only the tables that the statement spells, because each one costs time. If it then reports a
missing table, that table may be stored under its name in another case.

Only a scan of a whole table finds all of its columns. To avoid that scan, a statement is prepared twice:

1. Every word of the statement becomes a column of every table, and SQLite reports which columns it would
   read. A `*` in the statement reads the column of that name.
2. If some row, mostly the first, has each of these columns, the names can mean nothing else: the statement
   runs with these columns. If a column is not found, or the first preparation fails, the table is scanned for
   all of its fields, and SQLite validates the statement by them. A NATURAL JOIN always needs that scan.

`engine` is the apsw module, and `models` has the fields that models declare (recorded.py).
"""

from collections.abc import Sequence
from functools import cache
from typing import Any

from neumann.errors import BadInput
from neumann.format.command import MODELS_TABLE, prefix_end, row_key
from neumann.storage.query import spelling, syntax
from neumann.storage.query.columns import COLUMNS_MAX, FIXED, Interrupt, find_fields, first_row, fold, fold_of
from neumann.storage.query.database import Database, list_names
from neumann.storage.query.empty_tables import asked_fields
from neumann.storage.query.execution import prepare
from neumann.storage.query.recorded import Descriptions, Models
from neumann.storage.query.refusals import refusal
from neumann.storage.query.scopes import Scopes
from neumann.storage.store.view import View

_STAR = "*"


def tables_spelled(view: View, sql: str, check: Interrupt, described: Descriptions) -> list[str]:
    """Return the tables that the statement spells exactly, with rows or a model. Read their records."""
    tables: list[str] = []
    possible = syntax.possible_tables(sql)  # To look up a word costs a seek in every table file.
    for word in dict.fromkeys(spelling.names_in(sql)):
        check()
        is_possible = fold(word) in possible
        if is_possible:
            described.add_record(word)
        if word in described.models or (is_possible and first_row(view, word)):
            tables.append(word)
    return tables


def describe_empty_tables(
    view: View, sql: str, empty: Sequence[str], tables: list[str], check: Interrupt, described: Descriptions
) -> None:
    """Add to `described` the fields that the statement asks of these tables, which have no rows or model.

    `tables` are those of `tables_spelled`. The tables that the statement names in another case join them.
    """
    # The names in FROM have to be resolved now, because an error of SQLite would come too late.
    scopes = Scopes(sql, {})
    stored: dict[str, str] = {}  # by folded name
    for name in scopes.table_names():
        check()
        spelled = [table for table in tables if fold(table) == name]
        if len(spelled) > 1:
            raise BadInput(
                f"the tables {list_names(spelled)} differ only in case, and {empty[0]} is empty",
                remedy="query them in separate statements",
            )
        table = spelled[0] if spelled else _stored_table(view, name, described.models)
        if table and not spelled:
            tables.append(table)
            described.add_record(table)
        stored[name] = table

    @cache
    def has_column(name: str, column: str) -> bool:
        table = stored.get(name, "")
        if column in map(fold_of, described.models.get(table, ())):
            return True
        return bool(table) and find_fields(view, table, [column], [column], check) is not None

    blank = [name for name, table in stored.items() if table in empty]
    if blank:
        for name, fields in asked_fields(sql, scopes, blank, has_column, check).items():
            described.models[stored[name]] = [*described.models[stored[name]], *fields]


def table_in_another_case(view: View, error: str, models: Models) -> str:
    """Return the table that a "no such table" error names in another case, or "" if there is none."""
    if not error.startswith("no such table: "):
        return ""
    return _stored_table(view, fold(error.partition(": ")[2].removeprefix("main.")), models)


def _stored_table(view: View, name: str, models: Models) -> str:
    """Return the table that has this folded name, or "". A table with rows wins over an empty one."""
    tables = [table for table in _stored_spellings(view, "", name) if first_row(view, table)]
    if not tables:
        records = row_key(MODELS_TABLE, "")
        recorded = [
            table for table in _stored_spellings(view, records, name) if _exists(view, records + table)
        ]
        tables = sorted({*recorded, *(table for table in models if fold(table) == name)})
    if len(tables) > 1:
        raise BadInput(
            f"the tables {list_names(tables)} differ only in case", remedy="write it as it is there"
        )
    return tables[0] if tables else ""


def _stored_spellings(view: View, start: str, name: str) -> list[str]:
    """Return the spellings of a folded name with which the address of some row continues after `start`."""
    # Extend the name letter by letter in both cases, and keep the prefixes with which some row begins.
    prefixes = [start]
    for letter in name:
        variants = {letter, letter.upper() if letter.isascii() else letter}
        longer = [prefix + variant for prefix in prefixes for variant in sorted(variants)]
        prefixes = [prefix for prefix in longer if view.scan(prefix, prefix_end(prefix), limit=1)]
    return [prefix.removeprefix(start) for prefix in prefixes]


def _exists(view: View, address: str) -> bool:
    version = view.get(address)
    return version is not None and version[0] is not None


def fields_read(
    engine: Any, view: View, tables: Sequence[str], sql: str, bindings: Any, check: Interrupt, models: Models
) -> dict[str, list[str]]:
    """Return the fields that the statement reads, by table. A table that needs all its fields is left out."""
    words = [*_possible_fields(sql), _STAR]
    joined = syntax.join_columns(sql)
    if len(words) > COLUMNS_MAX or joined is None:
        return {}

    database = Database.for_discovery(view, tables, sql, check, words)
    try:
        with database.connect(engine) as connection:
            headers = prepare(engine, connection, sql, bindings)
    except engine.SQLError:
        return {}
    except engine.Error as error:
        raise refusal(engine, error, database) from error

    # A header shows the stored spelling, so that must not be guessed. SQLite numbers a repeated one, as a:1.
    shown = {fold(name) for header in headers for name in (header, header.rpartition(":")[0])}

    fields_by_table: dict[str, list[str]] = {}
    for table in database.declared:
        read = database.reads.get(table, set())
        if _STAR not in read:
            folds = {*map(fold, read), *joined} - {*FIXED, "", *map(fold_of, models.get(table, ()))}
            guesses = [column for column in read if fold(column) not in shown]
            fields = find_fields(view, table, folds, guesses, check)
            if fields is None:
                return {}
            fields_by_table[table] = fields
    return fields_by_table


def _possible_fields(sql: str) -> list[str]:
    """Return each word of the statement that could name a field, once."""
    by_fold: dict[str, str] = {}
    for word in spelling.names_in(sql):
        if fold(word) not in (*FIXED, _STAR):
            by_fold.setdefault(fold(word), word)
    return list(by_fold.values())
