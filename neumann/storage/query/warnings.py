"""Warnings about fields that probably give a statement another result than its author expects.

They name no value of a row. Each has one text for a field, so that a client can log it once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import cache
from typing import Any

from neumann.storage.query.columns import Interrupt, column_of, fold_of
from neumann.storage.query.comparisons import compared_with_text, is_only_inside
from neumann.storage.query.virtual import VirtualTable
from neumann.storage.store.stored_types import TEXT


def of_hidden_fields(tables: Sequence[VirtualTable]) -> Iterator[str]:
    for table in tables:
        for column in sorted(table.hidden):
            field = f"the field {column} of {table.name}"
            yield f"{column} is the built-in column; {field} is the column _{column}"


def of_defaults(tables: Sequence[VirtualTable], sql: str, check: Interrupt) -> Iterator[str]:
    for table in tables:
        for field in sorted(table.lacking):
            check()
            if not is_only_inside(sql, fold_of(field), ("coalesce", "ifnull")):
                yield (
                    f"some rows of {table.name} lack the field {field}, and SQL reads NULL there instead of "
                    f"the model's default; use COALESCE({_quoted(field)}, <default>), "
                    "or write those rows again through the typed table"
                )


def of_mixed_types(tables: Sequence[VirtualTable], sql: str, params: Any, check: Interrupt) -> Iterator[str]:
    fields = [(table.name, field, affinity) for table in tables for field, affinity in table.used.items()]
    texts = ["key", "time", *(fold_of(field) for _, field, one in fields if TEXT in one.stored_types)]
    compared: Callable[[], set[str]] = cache(lambda: compared_with_text(sql, params, texts, check))
    for table, field, affinity in fields:
        if not affinity.is_mixed:
            continue
        check()
        if TEXT in affinity.stored_types:
            is_affected = not is_only_inside(sql, fold_of(field), ("cast",))
        else:
            is_affected = fold_of(field) in compared()
        if is_affected:
            yield (
                f"the field {field} of {table} holds both integers and texts or floats, so SQL does not "
                "convert between numbers and text to compare it, and filters and joins can miss rows; "
                f"use CAST({_quoted(field)} AS NUMERIC), or store one type"
            )


def _quoted(field: str) -> str:
    """The column of a field as a statement names it. Any name may be a keyword."""
    return '"' + column_of(field).replace('"', '""') + '"'
