"""Runs one read-only SQL statement over a view, with limits on time, rows and bytes.

SQLite, through the apsw package, reads the rows as virtual tables. It needs the columns and their types in
advance, but stored tables have no schema. So `run` starts with assumptions, an `_Attempt`, and runs the
statement again whenever one turns out to be wrong.

The caller's *models*, the fields of its typed tables, give an empty table its columns. A table with rows gets
them only if SQLite reports a missing column, because a further column could change the meaning of a statement
that works without it.

A result is never truncated: exceeding a limit is an error.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple

from neumann.errors import BadInput, NeumannError, TooLarge
from neumann.format.command import prefix_end
from neumann.format.counts import row_count
from neumann.format.limits import RPC_MESSAGE_BYTES_MAX
from neumann.remedy import install_extra
from neumann.storage.query import spelling, syntax, warnings
from neumann.storage.query.affinity import Affinity, Restart
from neumann.storage.query.as_numbers import NumericUse
from neumann.storage.query.columns import (
    COLUMNS_MAX,
    FIXED,
    Interrupt,
    SqlValue,
    find_fields,
    first_row,
    fold,
    fold_of,
)
from neumann.storage.query.lookup import IndexCopy
from neumann.storage.query.star import all_fields
from neumann.storage.query.virtual import COMPARISONS, EQUALITIES, InMode, KeyNotText, NotUnique, VirtualTable
from neumann.storage.store.view import View

if TYPE_CHECKING:
    import apsw

SQL_CHARS_MAX = 1_000_000
RESULT_BYTES_MAX = RPC_MESSAGE_BYTES_MAX // 2
"""The size of all cells; a result has to fit into one message."""

_CELL_BYTES_MAX = 64 * 1024 * 1024
_HEAP_BYTES_MAX = 160 * 1024 * 1024
"""The heap limit for all running statements together. Sorting and grouping spill to temporary files."""
_CHECK_STEPS = 2_000
"""How many instructions SQLite runs between two calls of `check`."""
_OUT_OF_MEMORY = "the running queries need more memory than SQL may use"
_NAMES_SHOWN = 20
_STAR = "*"
_MISSING_COLUMN = ("no such column", "cannot join using column")
_EMPTY_IN = "<NULL>"
"""The whole message of the error that `InMode.AS_SET` describes."""

Params = Sequence[object] | Mapping[str, object]
"""The values for `?` in order, or for `:name`."""
Models = Mapping[str, Sequence[str]]
"""The fields of the tables that exist even without a row."""


class QueryResult(NamedTuple):
    """The result of a statement, and the index of the state that it was read from."""

    columns: list[str]
    rows: list[tuple[SqlValue, ...]]
    index: int  # type: ignore[assignment]  # shadows tuple.index, which is unused


class _WarnedResult(QueryResult):
    """A result with warnings. They are attributes, because programs unpack a QueryResult as three items."""

    warnings: list[str]
    field_warnings: Sequence[str] = ()

    def __repr__(self) -> str:
        return repr(QueryResult(*self))


def warnings_of(result: QueryResult) -> list[str]:
    """Return all warnings for a result that `run` has produced in this process."""
    return result.warnings if isinstance(result, _WarnedResult) else []


def field_warnings_of(result: QueryResult) -> Sequence[str]:
    """Return the warnings about types and defaults. Python logs these, as they appear only as data ages."""
    return result.field_warnings if isinstance(result, _WarnedResult) else ()


def run(
    view: View,
    index: int,
    sql: str,
    params: Params,
    *,
    rows_max: int,
    check: Interrupt,
    models: Models | None = None,
    defaults: Models | None = None,
    indexes: Sequence[IndexCopy] = (),
) -> QueryResult:
    """Run one statement over `view`, the state at `index`.

    `defaults` are the fields of each table that deserve a warning if a row lacks them.
    Raises BadInput if the statement is not a query of these tables, TooLarge for a result above a limit, and
    anything that `check` raises.
    """
    assert rows_max > 0
    bindings = _bindings(sql, params)
    engine = _engine()
    try:
        return _run(
            engine, view, index, sql, bindings, rows_max, check, models or {}, defaults or {}, indexes
        )
    except MemoryError as error:  # apsw raises it, or NoMemError, at the heap limit
        raise TooLarge(_OUT_OF_MEMORY) from error


@dataclasses.dataclass
class _Attempt:
    """The assumptions for the next run of a statement.

    A run that refutes an assumption corrects it, and the statement starts again, for one of these reasons:

    reason                                    correction
    a table has its name in another case      it joins `tables`
    SQLite misses a column                    `models` covers the tables with rows too
    two fields differ only in case            `collects_fields`; their columns are `marked` in the statement
    a cell contradicts its column's type      `affinities`, by table and field, has learned the type
    an index selects more than one row        the table joins `not_unique`
    apsw fails on an empty IN                 `in_mode` is ONE_BY_ONE
    IN then has a key that is not text        `in_mode` is NEVER
    a constraint has text that is not UTF-8   the tables take fewer `operators`
    the temporary file of a join fails        `may_index` ends

    `fields` are those of each table, or None if they have to be found first. That may take a scan, so a
    correction of only types or plans keeps them.
    """

    tables: list[str]
    models: Models
    indexes: Sequence[IndexCopy]
    operators: Mapping[int, str]
    fields: dict[str, list[str]] | None = None
    collects_fields: bool = False
    marked: set[str] = dataclasses.field(default_factory=set)
    affinities: dict[tuple[str, str], Affinity] = dataclasses.field(default_factory=dict)
    not_unique: set[str] = dataclasses.field(default_factory=set)
    in_mode: InMode = InMode.AS_SET
    may_index: bool = True

    def replan(self, fields: dict[str, list[str]]) -> None:
        """Keep the fields, and forget their types, because another plan reads other cells."""
        self.fields = fields
        self.affinities.clear()


def _run(
    engine: Any,
    view: View,
    index: int,
    sql: str,
    bindings: Any,
    rows_max: int,
    check: Interrupt,
    models: Models,
    defaults: Models,
    indexes: Sequence[IndexCopy],
) -> QueryResult:
    """Run the statement until no assumption is refuted. Each handler corrects the attempt, or gives up."""
    empty = {table: fields for table, fields in models.items() if not first_row(view, table)}
    attempt = _Attempt(_tables_spelled(view, sql, check, models), empty, indexes, COMPARISONS)
    shielded = syntax.shield(sql)

    while True:
        check()
        text = spelling.mark(
            shielded, [*spelling.tables_of(attempt.tables), *attempt.marked], engine.keywords
        )
        if attempt.fields is None and not attempt.collects_fields:
            attempt.fields = _fields_named(
                engine, view, attempt.tables, text, bindings, check, attempt.models
            )
        database = _Database(view, text, check, attempt)
        attempt.fields = None
        try:
            with database.connect(engine) as connection:
                _prepare(engine, connection, text, bindings)  # see VirtualTable.BestIndexObject
                numeric = NumericUse(sql, bindings, attempt.tables, check)
                database.watch_columns(defaults, numeric)
                columns, rows = _execute(connection, text, bindings, rows_max)
                database.confirm_guesses()
                result = QueryResult([_as_written(column) for column in columns], rows, index)
                return database.with_warnings(result, sql, bindings, numeric)
        except UnicodeDecodeError as error:
            # apsw cannot pass such text to Python. If it was in a constraint, leave that to SQLite.
            if not attempt.operators:
                what = f"the statement produces text that is not UTF-8: {error.object!r:.40}"
                raise BadInput(what, remedy="select it with CAST(... AS BLOB)") from error
            attempt.operators = EQUALITIES if attempt.operators is COMPARISONS else {}
        except Restart:
            attempt.fields = database.fields
        except NotUnique as refuted:
            attempt.not_unique.add(refuted.table)
            attempt.replan(database.fields)
        except KeyNotText:
            attempt.in_mode = InMode.NEVER
            attempt.replan(database.fields)
        except spelling.SameName as clash:
            attempt.collects_fields = True
            attempt.marked.update(clash.columns)
        except engine.Error as error:
            message = _message(error)
            if database.scratch is not None and _is_of_temporary_file(engine, error):
                attempt.may_index = False  # scans need no file, and are fast enough for a small join
            elif message == _EMPTY_IN and attempt.in_mode is InMode.AS_SET:
                attempt.in_mode = InMode.ONE_BY_ONE
                attempt.replan(database.fields)
            elif message.startswith(_MISSING_COLUMN) and attempt.models != models:
                attempt.models = models
            elif (table := _in_another_case(view, message, models)) and table not in attempt.tables:
                attempt.tables.append(table)
            else:
                raise _refusal(engine, error, database) from error


def limit_memory() -> None:
    """Limit SQLite's heap for all later statements.

    SQLite has no limit per statement. This one applies to every user of apsw in the process, so only a
    program that is nothing but a node calls this.
    """
    _process.is_limited = True


_process = SimpleNamespace(is_limited=False)


def _engine() -> Any:
    """Import and return apsw, which is optional, and apply the heap limit if it was requested."""
    try:
        import apsw
    except ModuleNotFoundError as error:
        raise NeumannError("apsw is not installed", remedy=install_extra("sql")) from error
    if _process.is_limited:
        apsw.hard_heap_limit(_HEAP_BYTES_MAX)
    return apsw


# --- the statement and its parameters -------------------------------------------------------------


class _Named(dict[str, object]):
    """Parameters by name. Raises BadInput if the statement uses a name that has no value."""

    def __missing__(self, name: str) -> object:
        raise BadInput(f"the statement has a parameter {name!r:.40}, and none of that name was given")


def _bindings(sql: str, params: Params) -> _Named | tuple[object, ...]:
    """Validate the statement's text and parameters, and return the parameters as apsw takes them."""
    if len(sql) > SQL_CHARS_MAX:
        raise TooLarge(f"a statement of {len(sql)} characters; the limit is {SQL_CHARS_MAX}")
    if "\0" in sql:
        raise BadInput("the statement has a NUL in it", remedy="give such a text as a parameter")
    _check_value("the statement", sql)

    if isinstance(params, Mapping):
        for name, value in params.items():
            _check_value(f"parameter {name!r:.40}", value)
        return _Named(params)
    for number, value in enumerate(params, 1):
        _check_value(f"parameter {number}", value)
    return tuple(params)


def _check_value(what: str, value: object) -> None:
    if isinstance(value, str):
        try:
            value.encode()
        except UnicodeEncodeError as error:
            raise BadInput(f"{what} is not valid Unicode text: {error}") from error
    elif isinstance(value, int):
        if not -(2**63) <= value < 2**63:
            raise BadInput(f"{what} is {value}, beyond 64 bits")
    elif value is not None and not isinstance(value, float | bytes):
        raise BadInput(f"{what} is {value!r:.40}: not a number, text, bytes or null")


def _words(sql: str) -> list[str]:
    """Return each word of the statement that could name a field, once."""
    by_fold: dict[str, str] = {}
    for word in spelling.names_in(sql):
        if fold(word) not in (*FIXED, _STAR):
            by_fold.setdefault(fold(word), word)
    return list(by_fold.values())


def _tables_spelled(view: View, sql: str, check: Interrupt, models: Models) -> list[str]:
    """Return the tables that the statement spells exactly, and that have rows or a model."""
    tables: list[str] = []
    possible = syntax.possible_tables(sql)  # To look up a word costs a seek in every table file.
    for word in dict.fromkeys(spelling.names_in(sql)):
        check()
        if word in models or (fold(word) in possible and first_row(view, word)):
            tables.append(word)
    return tables


def _in_another_case(view: View, error: str, models: Models) -> str:
    """Return the table that a "no such table" error names in another case, or "" if there is none."""
    if not error.startswith("no such table: "):
        return ""

    # Extend the name letter by letter in both cases, and keep the prefixes with which some row begins.
    tables = [""]
    name = fold(error.partition(": ")[2].removeprefix("main."))
    for letter in name:
        letters = {letter, letter.upper() if letter.isascii() else letter}
        longer = [start + one for start in tables for one in sorted(letters)]
        tables = [start for start in longer if view.scan(start, prefix_end(start), limit=1)]

    tables = [table for table in tables if first_row(view, table)]
    tables = tables or [table for table in models if fold(table) == name]
    if len(tables) > 1:
        raise BadInput(f"the tables {_listed(tables)} differ only in case", remedy="write it as it is there")
    return tables[0] if tables else ""


def _fields_named(
    engine: Any, view: View, tables: Sequence[str], sql: str, bindings: Any, check: Interrupt, models: Models
) -> dict[str, list[str]]:
    """Return the fields that the statement reads, by table. A table that needs all its fields is left out."""
    words = [*_words(sql), _STAR]
    joined = syntax.join_columns(sql)
    if len(words) > COLUMNS_MAX or joined is None:
        return {}

    database = _Database.for_discovery(view, tables, sql, check, words)
    try:
        with database.connect(engine) as connection:
            headers = _prepare(engine, connection, sql, bindings)
    except engine.SQLError:
        return {}
    except engine.Error as error:
        raise _refusal(engine, error, database) from error

    # A header shows the stored spelling, so that must not be guessed. SQLite numbers a repeated one, as a:1.
    shown = {fold(name) for header in headers for name in (header, header.rpartition(":")[0])}

    known: dict[str, list[str]] = {}
    for table in database.declared:
        read = database.reads.get(table, set())
        if _STAR not in read:
            folds = {*map(fold, read), *joined} - {*FIXED, "", *map(fold_of, models.get(table, ()))}
            guesses = [column for column in read if fold(column) not in shown]
            fields = find_fields(view, table, folds, guesses, check)
            if fields is None:
                return {}
            known[table] = fields
    return known


# --- SQLite ---------------------------------------------------------------------------------------


class _Database:
    """Presents the tables of a view to SQLite for one run. In SQLite's terms, it is a virtual table module.

    Attributes:
        tables: The stored name of each table, by its name in SQLite (see spelling.py).
        fields: The known fields of each table. For any other table, `Connect` collects all fields.
        declared: The columns of each table that the statement names.
        reads: The columns that the statement would read, by table.
        scratch: The temporary database for the indexes of joins, once one has needed it.
    """

    def __init__(
        self, view: View, sql: str, check: Interrupt, attempt: _Attempt, *, has_types: bool = True
    ) -> None:
        self.tables = dict(zip(spelling.tables_of(attempt.tables), attempt.tables, strict=True))
        self.declared: dict[str, list[str]] = {}
        self.reads: dict[str, set[str]] = {}
        self.view = view
        self.sql = sql
        self._check = check
        self.fields = dict(attempt.fields or {})
        self._spelled = frozenset(spelling.names_in(sql))
        self._attempt = attempt
        self._has_types = has_types
        self._virtual: list[VirtualTable] = []
        self._connections = ExitStack()
        self.scratch: apsw.Connection | None = None

    @classmethod
    def for_discovery(
        cls, view: View, tables: Sequence[str], sql: str, check: Interrupt, words: list[str]
    ) -> _Database:
        """Create a database in which every table has `words` as its columns, only to find `reads`."""
        fields = dict.fromkeys(tables, words)
        attempt = _Attempt(list(tables), models={}, indexes=(), operators={}, fields=fields)
        return cls(view, sql, check, attempt, has_types=False)

    @contextmanager
    def connect(self, engine: Any) -> Iterator[apsw.Connection]:
        """Open an in-memory connection that can read these tables and do nothing else."""
        connection: apsw.Connection = engine.Connection(":memory:")
        connection.limit(engine.SQLITE_LIMIT_LENGTH, _CELL_BYTES_MAX)
        connection.config(engine.SQLITE_DBCONFIG_DQS_DML, 0)  # "x" is a name and never a text

        module: Any = self  # it has the part of apsw's VTModule that reading needs
        for table in self.tables:
            connection.create_module(
                table, module, use_bestindex_object=True, eponymous_only=True, read_only=True
            )

        reading = {engine.SQLITE_SELECT, engine.SQLITE_READ, engine.SQLITE_FUNCTION, engine.SQLITE_RECURSIVE}

        def authorize(action: int, table: str | None, column: str | None, *_: object) -> int:
            is_of_sqlite = (table or "").startswith("sqlite_") and table not in self.tables
            if action not in reading or is_of_sqlite:
                raise BadInput("a query reads rows and does nothing else", remedy=self.tables_here())
            if action == engine.SQLITE_READ:
                self.reads.setdefault(self.tables.get(str(table), ""), set()).add(str(column))
            return int(engine.SQLITE_OK)

        connection.authorizer = authorize
        connection.set_progress_handler(self._progress, _CHECK_STEPS)
        with self._connections, closing(connection):
            try:
                yield connection
            finally:
                # The tables refer back to this object. That cycle would keep the view, with its copy of the
                # memtable and its open files, until the next garbage collection.
                while self._virtual:
                    self._virtual.pop().drop_indexes()

    def watch_columns(self, defaults: Models, numeric: NumericUse) -> None:
        """Tell the tables what to look for on behalf of warnings.py, once the statement is prepared.

        They look for fields that the statement may have meant by key, revision or time, in their first row
        and in the rows that are read. They also look for rows that lack one of the `defaults`, and for keys
        that do not sort like their numbers.
        """
        spelled = {*map(fold, self._spelled)}
        joined = syntax.join_columns(self.sql) or set()
        for table in self._virtual:
            read = {*self.reads.get(table.name, ()), *joined}
            used = spelled & {*FIXED} & read
            table.watched = {column for column in used if f"_{column}" not in spelled}
            if table.watched:
                table.watch(first_row(self.view, table.name))
            table.watch_fields(read, defaults.get(table.name, ()))
            table.key_lengths = numeric.key_lengths(self.view, table.name)

    def confirm_guesses(self) -> None:
        """Raise Restart or NotUnique if a guess may have changed the result of the finished run."""
        # A field without a value keeps its guessed type, which matters if other values get its affinity.
        guessed = [
            affinity
            for table in self._virtual
            for affinity in table.affinities
            if table.mixes_affinities and affinity.declares_integer and not affinity.is_known
        ]
        for affinity in guessed:
            affinity.integer_guess = False
        if guessed:
            raise Restart

        # The type of a mixed field depends on the cells that were read, and so on the order of the join.
        for table in self._virtual:
            if table.was_unique and any(one.compares_mixed_types() for one in self._virtual):
                raise NotUnique(table.name)

    def with_warnings(self, result: QueryResult, sql: str, bindings: Any, numeric: NumericUse) -> QueryResult:
        hidden = list(warnings.of_hidden_fields(self._virtual))
        of_fields = [
            *warnings.of_mixed_types(self._virtual, sql, bindings, self._check),
            *warnings.of_texts(self._virtual, numeric),
            *warnings.of_defaults(self._virtual, sql, self._check),
        ]
        if not hidden and not of_fields:
            return result
        warned = _WarnedResult(*result)
        warned.warnings = hidden + of_fields
        warned.field_warnings = of_fields
        return warned

    def tables_here(self) -> str:
        """List the existing tables, as the remedy for a wrong table name."""
        tables = self.view.tables()
        return f"tables here: {_listed(tables)}" if tables else "no table has a row here"

    def Connect(self, _: object, module: str, *__: object) -> tuple[str, VirtualTable]:
        """Return a table's declaration and the table. SQLite calls this when a statement first names it."""
        name, attempt = self.tables[module], self._attempt
        fields = self.fields.get(name)
        if fields is None:
            fields = self.fields[name] = all_fields(self.view, name, self._check)
        if modeled := attempt.models.get(name):
            stored = {*map(fold_of, fields)}
            fields = [*fields, *(one for one in modeled if fold_of(one) not in stored)]

        # A column that needs a mark, and that the statement spells, must have its mark there too.
        columns = spelling.columns_of(fields)
        twins = {
            one for one in columns if one != spelling.plain(one) and spelling.plain(one) in self._spelled
        }
        if not twins <= attempt.marked:
            raise spelling.SameName(twins)
        self.declared[name] = [*FIXED, *columns]

        scratch = self._scratch_database if attempt.may_index else None
        version = _engine().SQLITE_VERSION_NUMBER
        affinities = self._affinities(name, fields)
        indexes = [one for one in attempt.indexes if one.table == name]
        may_be_unique = name not in attempt.not_unique
        table = VirtualTable(
            self.view,
            name,
            fields,
            affinities,
            self.sql,
            self._check,
            attempt.operators,
            scratch,
            version,
            indexes,
            may_be_unique,
            attempt.in_mode,
        )
        self._virtual.append(table)
        return table.declare(), table

    def _affinities(self, table: str, fields: Sequence[str]) -> list[Affinity]:
        """Return what is known about the type of each field.

        A field that only a `*` reads is not compared. It stays untyped, as its type is not worth another run.
        """
        if not self._has_types:
            return [Affinity(may_be_integer=False) for _ in fields]
        words = {*map(fold, map(spelling.plain, self._spelled))}
        may_compare_any = bool(words & {"natural", "with"})  # WITH can rename the columns of a `*`.
        return [
            self._attempt.affinities.setdefault(
                (table, field), Affinity(may_compare_any or fold_of(field) in words)
            )
            for field in fields
        ]

    def _scratch_database(self) -> apsw.Connection:
        if self.scratch is None:
            self.scratch = self._connections.enter_context(closing(_engine().Connection("")))
            self.scratch.execute("PRAGMA journal_mode = OFF; BEGIN")
            self.scratch.set_progress_handler(self._progress, _CHECK_STEPS)
        return self.scratch

    def _progress(self) -> bool:
        self._check()
        return False


def _prepare(engine: Any, connection: apsw.Connection, sql: str, bindings: Any) -> list[str]:
    """Plan the statement without running it, and return the headers of its result."""
    headers: list[str] = []

    # apsw calls this before each statement, and aborts on False. A mere comment has no bytecode (VDBE).
    def begin(cursor: apsw.Cursor, *_: object) -> bool:
        if cursor.has_vdbe:
            headers.extend(column[0] for column in cursor.get_description())
        return not cursor.has_vdbe

    cursor = connection.cursor()
    cursor.exec_trace = begin
    with suppress(engine.ExecTraceAbort):
        cursor.execute(sql, bindings, can_cache=False)
    return headers


def _as_written(text: str) -> str:
    """Remove the marks (spelling.py) and shields (syntax.py) from a part of the statement."""
    return spelling.plain(text).replace(syntax.SHIELD, "")


def _execute(
    connection: apsw.Connection, sql: str, bindings: Any, rows_max: int
) -> tuple[list[str], list[tuple[SqlValue, ...]]]:
    """Run exactly one statement, and return its headers and rows. Raises TooLarge above a limit."""
    columns: list[str] = []
    statements = 0

    def begin(cursor: apsw.Cursor, text: str, _: object) -> bool:
        nonlocal statements
        statements += cursor.has_vdbe
        if statements > 1:
            raise BadInput(
                f"a second statement begins at {_as_written(text).strip()!r:.40}", remedy="one at a time"
            )
        if cursor.has_vdbe:
            columns.extend(column[0] for column in cursor.get_description())
            _check_repeated(len(columns), sql, bindings)
        return True

    cursor = connection.cursor()
    cursor.exec_trace = begin
    rows: list[tuple[SqlValue, ...]] = []
    size = 0
    for row in cursor.execute(sql, bindings):
        rows.append(row)
        size += sum(map(_packed_bytes, row))
        if len(rows) > rows_max:
            raise TooLarge(
                f"the result has more than {row_count(rows_max)}", remedy="LIMIT, or a narrower WHERE"
            )
        if size > RESULT_BYTES_MAX:
            what = f"the result has more than {RESULT_BYTES_MAX} bytes in {row_count(len(rows))}"
            raise TooLarge(what, remedy="LIMIT, or fewer columns")

    if not statements:
        raise BadInput("there is no statement", remedy="one looks like SELECT COUNT(*) FROM cities")
    return columns, rows


def _check_repeated(columns: int, sql: str, bindings: Any) -> None:
    """Raise TooLarge if a long literal or parameter, repeated in each column, would exceed the heap limit.

    SQLite keeps one copy, however many columns show it, so it would not notice. Python makes a copy for each.
    """
    given = bindings.values() if isinstance(bindings, dict) else bindings
    longest = max(
        (len(one) for one in (*given, *spelling.names_in(sql)) if isinstance(one, str | bytes)), default=0
    )
    if columns * longest > _HEAP_BYTES_MAX:
        what = (
            f"{columns} columns with a literal or parameter of {longest} bytes could exceed the memory limit"
        )
        raise TooLarge(what, remedy="fewer columns")


def _packed_bytes(cell: SqlValue) -> int:
    """Return the most bytes that a cell takes in a message."""
    if isinstance(cell, str):
        return 9 + len(cell if cell.isascii() else cell.encode())
    return 9 + (len(cell) if isinstance(cell, bytes) else 0)


def _message(error: Exception) -> str:
    """Return SQLite's own message, without the class name that older versions of apsw put before it."""
    return str(error).removeprefix(f"{type(error).__name__}: ")


def _is_of_temporary_file(engine: Any, error: Exception) -> bool:
    return isinstance(error, engine.FullError | engine.IOError | engine.CantOpenError)


def _refusal(engine: Any, error: Exception, database: _Database) -> NeumannError:
    """Translate an error of SQLite into a NeumannError, with a remedy where one is known."""
    text = _as_written(_message(error))
    if "..." in database.sql and "syntax error" in text:
        remedy = f"write a table's name in place of ...; {database.tables_here()}"
        return BadInput(f"SQL: {text}", remedy=remedy)
    if text.startswith("no such table: "):
        name = text.partition(": ")[2]
        if name in database.view.tables():  # to SQL, a.b is the table b of the database a
            return BadInput(f"the table {name} needs quotes", remedy=f'write "{name}"')
        return BadInput(f"there is no table {name}", remedy=database.tables_here())
    if "no such column" in text:
        columns = [f"{table} has {_listed(names)}" for table, names in database.declared.items()]
        return BadInput(f"SQL: {text}", remedy="; ".join(columns))

    if isinstance(error, engine.NoMemError):
        return TooLarge(_OUT_OF_MEMORY)
    if isinstance(error, engine.TooBigError):
        return TooLarge(f"SQL: {text}")
    if _is_of_temporary_file(engine, error):
        what = f"SQLite can't use its temporary file for this query: {text}"
        return NeumannError(what, remedy="free disk space in /tmp, or sort and group less")
    return BadInput(f"SQL: {text}")


def _listed(names: Sequence[str]) -> str:
    shown = spelling.plain(", ".join(names[:_NAMES_SHOWN]))
    return f"{shown} and {len(names) - _NAMES_SHOWN} more" if len(names) > _NAMES_SHOWN else shown
