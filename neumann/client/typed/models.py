"""Converts between the instances of a dataclass or a pydantic model and the plain maps that rows hold.

`Codec` converts single values, for queues and tables. Rows carry no class names, so it reads back each value
that it encodes, and refuses one that would change. `TableCodec` adds what only a table needs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeVar

import msgpack

from neumann.client.arguments import call_plain, text
from neumann.client.find import build_search
from neumann.client.rows import Row, row_item
from neumann.client.typed import compare, convert, evolution, failures, schema, search, stored_values
from neumann.client.warnings import Warnings
from neumann.errors import BadInput, ModelMismatch
from neumann.format.command import unpack_value
from neumann.format.search import Search

M = TypeVar("M")

# Remedies of ModelMismatch.
_KEEP_TYPE = (
    "convert the value or declare its type; in a union, give each model a Literal field that tells them apart"
)
_KEEP_VALUE = "assign a value that the model's validators and serializers leave unchanged"
_DEFINE_ONCE = (
    "define the class in an imported module, because a notebook or Streamlit defines it again at each run"
)

# Warnings about rows of another version of the model (evolution.py).
_DROPPED = (
    "a write to %s drops the stored field %.80r, which %s lacks; "
    "pass keep_unknown=True to db.table to keep such fields, or keep_unknown=False to drop them"
)
_UNSTABLE = (
    "a row of %s lacks the field %s, and its default factory gives it another value at every read; "
    "store one with table.update(key, lambda value: value, keep_expiry=True) for each row"
)


class TypedRow(NamedTuple, Generic[M]):
    """A `Row` of a typed table: its `value` is an instance of the model."""

    table: str
    key: str
    value: M
    revision: int
    time_ns: int


if not TYPE_CHECKING:
    TypedRow.__getitem__ = row_item


class FoundRow(TypedRow[M]):
    """A result of `find`, which keeps the stored row so that another `find` can resume `after` it.

    The instance is not enough: a default factory, a validator or the caller can give it another value than
    the one that the node sorted by.
    """

    stored: Row


class Codec(Generic[M]):
    """Converts the values of one table or queue. It does no I/O, so every kind of store can use it.

    `kind` is "queue" if the values are those of jobs."""

    def __init__(self, table: str, model: type[M], kind: str = "table") -> None:
        self._kind = kind
        self.table = text("name", table)
        self.model: type = model
        if not schema.is_model(model):
            given = model.__name__ if isinstance(model, type) else f"an instance of {type(model).__name__}"
            raise BadInput(f"the model must be a dataclass or a pydantic model, not {given}")

    def encode(self, key: str, value: M, kept: dict[Any, Any] | None = None) -> Any:
        """Return the plain form of a value. Raises ModelMismatch unless `decode` would return the same value.

        `kept` holds stored fields that the model lacks, which are added to the result.
        """
        if not isinstance(value, self.model):
            raise self._wrong_class_error(key, type(value))

        try:
            plain = convert.dump(value)
            if kept:
                plain |= {name: item for name, item in kept.items() if name not in plain}
            packed = msgpack.packb(plain)
            difference = compare.difference(value, stored_values.read(self.model, unpack_value(packed)))
        except Exception as error:
            cause = failures.describe(self.model, error)
        else:
            if difference and kept:
                self.encode(key, value)  # Unless this raises, the kept fields are the cause.
                raise self._kept_fields_error(key)
            if difference:
                raise self._round_trip_error(key, difference)
            return unpack_value(packed)
        raise self._mismatch("the value for", key, cause)

    def decode(self, key: str, plain: Any) -> M:
        """Return the instance for a stored value. Raises ModelMismatch if it does not fit the model."""
        try:
            value: M = stored_values.read(self.model, plain)
        except Exception as error:
            cause = failures.describe(self.model, error)
        else:
            return value
        raise self._mismatch("the row", key, cause)

    def _wrong_class_error(self, key: str, cls: type) -> ModelMismatch:
        """Build the error for a value that is not an instance of the model."""
        cause = f"it is a {cls.__name__}"
        remedy = ""
        if _full_name(cls) == _full_name(self.model):
            cause = "it belongs to another definition of that class"
            remedy = _DEFINE_ONCE
        elif cls.__name__ == self.model.__name__:
            cause = f"it is a {_full_name(cls)}, not a {_full_name(self.model)}"
        return self._mismatch("the value for", key, cause, remedy)

    def _kept_fields_error(self, key: str) -> ModelMismatch:
        cause = "the model reads a stored field that it does not declare, which would change the value"
        remedy = "declare it as an alias, or pass keep_unknown=False"
        return self._mismatch("the value for", key, cause, remedy)

    def _round_trip_error(self, key: str, difference: compare.Difference) -> ModelMismatch:
        """Build the error for a value that would be read back changed."""
        path, put, read = difference
        subject = f"its field {path}" if path else "it"
        if put is read:
            cause = f"{subject} would be read back with another value"
            return self._mismatch("the value for", key, cause, _KEEP_VALUE)
        if _full_name(put) == _full_name(read):
            cause = f"{subject} belongs to another definition of {put.__name__}"
            return self._mismatch("the value for", key, cause, _DEFINE_ONCE)
        cause = f"{subject} has the type {put.__name__}, but would be read back as {read.__name__}"
        remedy = _KEEP_TYPE if path else f"use db.{self._kind}({self.table!r}, {put.__name__})"
        return self._mismatch("the value for", key, cause, remedy)

    def _mismatch(self, what: str, key: str, cause: str, remedy: str = "") -> ModelMismatch:
        """Build a ModelMismatch, which the caller must raise outside of any `except` block.

        The original error may quote a value, so it must not become the context of this one.
        """
        message = f"{what} {self.table}/{key} does not fit {self.model.__name__}: {cause}"
        return ModelMismatch(message, remedy=remedy, detail={"table": self.table, "key": key})


def _full_name(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


class TableCodec(Codec[M]):
    """A codec that also converts rows and searches, and handles the rows of other versions of the model.

    `keep_unknown` decides what `encode_over` does with stored fields that the model lacks: True keeps them,
    False drops them, and None drops them with a warning.
    """

    def __init__(self, table: str, model: type[M], keep_unknown: bool | None, warnings: Warnings) -> None:
        super().__init__(table, model)
        if keep_unknown is not None and type(keep_unknown) is not bool:
            raise BadInput(f"keep_unknown must be True or False, not {keep_unknown!r:.40}")
        self.keep_unknown = keep_unknown
        self._warnings = warnings

    def row(self, row: Row) -> TypedRow[M]:
        """Decode a row, and warn if it lacks a field whose default varies from read to read."""
        table, key, plain, revision, time_ns = row
        value = self.decode(key, plain)
        if parts := evolution.watched_parts(self.model):
            for path in evolution.unstable_fields(parts, plain, value):
                self._warnings.once(_UNSTABLE, table, path)

        # HOT PATH of a cached get. The constructor of a named tuple would be one more Python call.
        return tuple.__new__(TypedRow, (table, key, value, revision, time_ns))

    def optional_row(self, row: Row | None) -> TypedRow[M] | None:
        return None if row is None else self.row(row)

    def found_row(self, row: Row) -> TypedRow[M]:
        found = FoundRow(*self.row(row))
        found.stored = row
        return found

    def search(
        self,
        where: Mapping[str, Any] | None,
        *,
        order_by: str | None = None,
        start: Any = None,
        stop: Any = None,
        after: TypedRow[M] | str | None = None,
        reverse: bool = False,
    ) -> Search:
        """Check the arguments of a `find` or a `count`, and build a search that uses the model's types."""
        if isinstance(where, Mapping):
            where = {name: search.equality(self.model, name, value) for name, value in where.items()}
        if isinstance(order_by, str):
            start = search.operand(self.model, order_by, start)
            stop = search.operand(self.model, order_by, stop)

        built = build_search(
            self.table,
            where,
            order_by=order_by,
            start=start,
            stop=stop,
            reverse=reverse,
            after=self._stored_row(after) if isinstance(after, TypedRow) else after,
            field_of=partial(search.field_of, self.model),
        )
        return built if order_by is None else built._replace(checks_types=True)

    def _stored_row(self, row: TypedRow[M]) -> Row:
        """Return the stored form of a row: the original of a `FoundRow`, or else its value encoded again."""
        stored: Row | None = getattr(row, "stored", None)
        return stored or Row(row.table, row.key, self.encode(row.key, row.value), row.revision, row.time_ns)

    def updater(self, key: str, function: Callable[[M | None], M]) -> Callable[[Any], Any]:
        """Wrap the function of an `update`, so that it takes and returns plain values."""

        def update(plain: Any) -> Any:
            old = None if plain is None else self.decode(key, plain)
            return self.encode_over(key, call_plain(function, old), plain)

        return update

    def encode_over(self, key: str, value: M, stored: Any) -> Any:
        """Encode a value that replaces a stored one, which may have fields that the model lacks."""
        unknown = evolution.unknown_fields(self.model, stored)
        plain = self.encode(key, value, unknown if self.keep_unknown else None)
        if self.keep_unknown is None:
            for name in unknown:
                if not isinstance(plain, dict) or name not in plain:  # A serializer may write other names.
                    self._warnings.once(_DROPPED, self.table, name, self.model.__name__)
        return plain
