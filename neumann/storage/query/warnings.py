"""Builds the warnings for a statement whose result is probably not what its author expects.

Most functions run after the statement. They combine what its virtual tables saw in the rows with what the
text of the statement does with those fields.

A warning never contains a value of a row. Its text is constant for a field, so that a client can log it once.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache
from typing import Any

from neumann.storage.query.as_numbers import NumericUse
from neumann.storage.query.columns import Interrupt, column_of, fold, fold_of
from neumann.storage.query.comparisons import compared_with_text, is_only_inside
from neumann.storage.query.ordering import is_only_shown, ordered_or_compared
from neumann.storage.query.spelling import names_in
from neumann.storage.query.tokens import FOREIGN, tokens_of
from neumann.storage.query.virtual import VirtualTable
from neumann.storage.store.stored_types import REAL, TEXT


def of_hidden_fields(tables: Sequence[VirtualTable]) -> Iterator[str]:
    """Warn if `key`, `revision` or `time` hides a field in a table's first row, or in a row that was read."""
    for table in tables:
        for column in sorted(table.observed.hidden):
            field = f"the field {column} of {table.name}"
            yield f"{column} is the built-in column; {field} is the column _{column}"


def of_defaults(tables: Sequence[VirtualTable], sql: str, check: Interrupt) -> Iterator[str]:
    """Warn if a row in the scanned range of keys lacks a field with a default, even if WHERE rejects the row.

    A statement that uses an index still learns this for the fields that it looks up. For other fields, it
    checks only the rows that the index returns, and the table's first row. A default factory counts as a
    default. There is no warning for a field that is named only inside COALESCE, or in a simple condition that
    treats NULL like the default (defaults.py)."""
    for table in tables:
        for field in sorted(table.observed.lacking):
            check()
            if not is_only_inside(sql, table.name, fold_of(field), ("coalesce", "ifnull")):
                yield (
                    f"some rows of {table.name} lack the field {field}, and SQL reads NULL there instead of "
                    f"the model's default; use COALESCE({_quoted(field)}, <default>), "
                    "or write those rows again through the typed table"
                )


def of_mixed_types(tables: Sequence[VirtualTable], sql: str, params: Any, check: Interrupt) -> Iterator[str]:
    """Warn about a field of mixed types, unless the statement only returns it or names it only inside CAST.

    Also warn if a field of floats is compared with text, as in `price = '5'`. The text may be a literal, a
    parameter, a column or the result of a common text function. Other expressions are not recognized."""
    fields = [
        (table.name, field, affinity) for table in tables for field, affinity in table.observed.used.items()
    ]
    text_columns = [
        (table, fold_of(field)) for table, field, affinity in fields if TEXT in affinity.stored_types
    ]
    text_columns += [(table.name, column) for table in tables for column in ("key", "time")]

    @cache
    def columns_compared_with_text(table: str) -> set[str]:
        bare_names = [column for _, column in text_columns]
        foreign_names = [FOREIGN + column for owner, column in text_columns if owner != table]
        return compared_with_text(tokens_of(sql, params, table), bare_names + foreign_names, check)

    for table, field, affinity in fields:
        has_floats_but_no_text = affinity.stored_types & {REAL, TEXT} == {REAL}
        if not (affinity.is_mixed or has_floats_but_no_text):
            continue
        check()

        column = fold_of(field)
        if TEXT in affinity.stored_types:
            is_affected = not (
                is_only_inside(sql, table, column, ("cast",)) or is_only_shown(sql, table, column)
            )
        else:
            is_affected = column in columns_compared_with_text(table)

        if is_affected and affinity.is_mixed:
            yield (
                f"the field {field} of {table} holds both integers and texts or floats, so SQL does not "
                "convert between numbers and text to compare it, and filters and joins can miss rows; "
                f"use CAST({_quoted(field)} AS NUMERIC), or store one type"
            )
        elif is_affected:
            yield (
                f"the field {field} of {table} holds floats and is compared with text, which SQL takes to be "
                f"greater than any number; compare it with a number, or use CAST({_quoted(field)} AS REAL)"
            )


def of_texts(tables: Sequence[VirtualTable], numeric: NumericUse) -> Iterator[str]:
    """Warn about keys and text fields that the statement treats as numbers.

    Only the keys that are read count. `key BETWEEN '5' AND '20'` reads none, and gets no warning."""
    for table in tables:
        if table.observed.key_lengths is not None and table.observed.key_lengths.are_uneven_numbers:
            yield (
                f"the keys of {table.name} are text, which SQL compares and sorts as text, so that 9 is "
                "greater than 10; use CAST(key AS NUMERIC)"
            )

        texts = [
            field
            for field, affinity in table.observed.used.items()
            if TEXT in affinity.stored_types and not affinity.is_mixed
        ]
        compared = numeric.compared_with_number(table.name) if texts else ()
        yield from (of_text_field(table.name, field) for field in texts if fold_of(field) in compared)


def of_text_field(table: str, field: str) -> str:
    """Return the warning for a text field that is compared with a number."""
    return (
        f"the field {field} of {table} holds text and is compared with a number, which SQL takes to be less "
        f"than any text; compare it with text, or use CAST({_quoted(field)} AS NUMERIC)"
    )


def of_decimals(sql: str, table: str, fields: Sequence[str]) -> Iterator[str]:
    """Warn about the Decimal `fields` that the statement compares or sorts.

    The client calls this, because only its models tell a Decimal from other text.

    It follows aliases, COALESCE and positions in ORDER BY. It misses a Decimal in a nested value, in USING,
    or at a position of `SELECT *`.
    """
    named = {*map(fold_of, fields)}.intersection(map(fold, names_in(sql)))
    affected = ordered_or_compared(sql, table, named) if named else set()
    for field in fields:
        if fold_of(field) in affected:
            yield (
                f"the field {field} of {table} is a Decimal, which SQL compares and sorts as text, so that "
                f"9 is greater than 10; use CAST({_quoted(field)} AS REAL)"
            )


def _quoted(field: str) -> str:
    """Return the column of a field in quotes, because any name may be a keyword."""
    return '"' + column_of(field).replace('"', '""') + '"'
