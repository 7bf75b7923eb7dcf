"""Remembers the models with which a store object has opened its typed tables.

Transactions use them to handle stored fields that a model lacks. SQL queries use them for what the node
cannot see in the rows: the declared fields, their defaults, and which texts are Decimals.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator
from decimal import Decimal
from typing import Any

from neumann.client.typed import schema
from neumann.storage.query import warnings
from neumann.storage.query.columns import fold, fold_of
from neumann.storage.query.defaults import treats_null_as
from neumann.storage.query.spelling import names_in


class OpenedTables:
    """The models of each opened table. Any thread may use it.

    It reads a model's fields only when they are needed, because their types may not be defined yet when the
    table is opened.
    """

    def __init__(self) -> None:
        # By table, and then by `_identity`.
        self._models: dict[str, dict[tuple[str, ...], type]] = {}
        # SQL ignores case, so one case-folded name can refer to several tables.
        self._names_by_fold: dict[str, set[str]] = {}
        self._keep_unknown: dict[tuple[str, ...], bool] = {}  # By `_identity`.

    def add(self, table: str, model: type, keep_unknown: bool | None) -> None:
        identity = _identity(table, model)
        if table not in self._models:
            self._names_by_fold.setdefault(fold(table), set()).add(table)
        self._models.setdefault(table, {})[identity] = model
        self._keep_unknown[identity] = keep_unknown is not False

    def models(self, table: str) -> list[type]:
        return list(self._models.get(table, {}).values())

    def keep_unknown(self, table: str, model: type) -> bool:
        """Return False if the table was last opened with this model to drop the fields that it lacks."""
        return self._keep_unknown.get(_identity(table, model), True)

    def fields_for(self, sql: str) -> dict[str, list[str]]:
        """Return the stored fields of each table that a statement may name."""
        if not self._models:
            return {}

        tables = {
            table for word in set(names_in(sql)) for table in list(self._names_by_fold.get(fold(word), ()))
        }
        return {
            table: list(dict.fromkeys(name for model in self.models(table) for name in _stored_fields(model)))
            for table in sorted(tables)
        }

    def unhandled_defaults(self, sql: str, table: str) -> list[str]:
        """Return the fields with a default other than None, unless the statement treats NULL like it.

        If a row lacks such a field, SQL sees NULL where the model sees the default.
        """
        named = {*map(fold, names_in(sql))}
        unhandled = set()
        for model in self.models(table):
            if schema.is_root_model(model):
                continue
            for name in _stored_fields(model):
                if not _has_default(model, name):
                    continue
                column = fold_of(name)
                default = schema.fields(model)[name].default
                is_handled = column in named and treats_null_as(sql, column, default)
                if not is_handled:
                    unhandled.add(name)
        return sorted(unhandled)

    def sql_warnings(self, sql: str, tables: Iterable[str], of_node: Iterable[str]) -> list[str]:
        """Return the node's warnings, and one for each Decimal field that the statement compares as text.

        The node cannot tell a Decimal from other text. Its advice to compare such a field with text would be
        wrong, and is removed.
        """
        found = list(of_node)
        for table in tables:
            fields = sorted({name for model in self.models(table) for name in _decimal_fields(model)})
            if fields:
                replaced = {warnings.of_text_field(table, field) for field in fields}
                found = [warning for warning in found if warning not in replaced]
                found += warnings.of_decimals(sql, table, fields)
        return found


def _decimal_fields(model: Any) -> Iterator[str]:
    for name, field in schema.fields(model).items():
        if field.is_stored and Decimal in schema.alternatives(field.annotation):
            yield "value" if schema.is_root_model(model) else name


def _has_default(model: Any, name: str) -> bool:
    """Return whether a field has a default other than None.

    A factory counts without being called, because it may have side effects, or need the other fields.
    """
    field = schema.fields(model)[name]
    declared = getattr(model, "__pydantic_fields__", {}).get(name)
    if field.factory or getattr(declared, "default_factory", None):
        return True
    return field.default is not dataclasses.MISSING and field.default is not None


def _identity(table: str, model: type) -> tuple[str, ...]:
    """Identify a table's model by name, because a function may define its class again at every call."""
    return table, model.__module__, model.__qualname__


def _stored_fields(model: Any) -> list[str]:
    """Return the names of a model's stored fields as SQL sees them."""
    if schema.is_root_model(model):
        return ["value"]
    return [name for name, field in schema.fields(model).items() if field.is_stored]
