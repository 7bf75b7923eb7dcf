"""Conversion between the instances of a dataclass or a pydantic model and the plain maps that rows hold."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, Generic, NamedTuple, TypeVar

from neumann.client.arguments import call_plain, text
from neumann.client.rows import Row
from neumann.errors import BadInput, ModelMismatch

M = TypeVar("M")
_BINARY = (bytes, bytearray)  # MessagePack holds them, so they need no base64


class TypedRow(NamedTuple, Generic[M]):
    """A `Row` of a typed table: its `value` is an instance of the model."""

    table: str
    key: str
    value: M
    revision: int
    time_ns: int


class Codec(Generic[M]):
    """Converts the values of one table. It does no I/O, so every kind of typed table can use it."""

    def __init__(self, table: str, model: type[M]) -> None:
        import msgspec  # a program without typed tables starts faster

        self.table = text("name", table)
        self._model = model
        self._msgspec = msgspec
        if not isinstance(model, type) or not (dataclasses.is_dataclass(model) or _is_pydantic(model)):
            raise BadInput(f"the model must be a dataclass or a pydantic model, not {model!r:.80}")

    def encode(self, key: str, value: M) -> Any:
        """The plain map. ModelMismatch unless `decode` accepts it: a dataclass does not check its fields."""
        if not isinstance(value, self._model):
            raise self._mismatch("the value for", key, f"it is a {type(value).__name__}")
        try:
            plain = self._msgspec.to_builtins(value, builtin_types=_BINARY, enc_hook=_dump)
            self._convert(plain)
        except (TypeError, ValueError, NameError, self._msgspec.MsgspecError) as error:
            raise self._mismatch("the value for", key, error) from error
        return plain

    def decode(self, key: str, plain: Any) -> M:
        """The instance, or ModelMismatch."""
        try:
            return self._convert(plain)
        except (TypeError, ValueError, NameError, self._msgspec.MsgspecError) as error:
            raise self._mismatch("the row", key, error) from error

    def row(self, row: Row) -> TypedRow[M]:
        return TypedRow(row.table, row.key, self.decode(row.key, row.value), row.revision, row.time_ns)

    def optional_row(self, row: Row | None) -> TypedRow[M] | None:
        return None if row is None else self.row(row)

    def updater(self, key: str, function: Callable[[M | None], M]) -> Callable[[Any], Any]:
        """The function of an `update`, on plain values."""

        def update(plain: Any) -> Any:
            old = None if plain is None else self.decode(key, plain)
            return self.encode(key, call_plain(function, old))

        return update

    def _convert(self, plain: Any) -> M:
        return self._msgspec.convert(plain, self._model, builtin_types=_BINARY, dec_hook=_load)

    def _mismatch(self, what: str, key: str, cause: object) -> ModelMismatch:
        message = f"{what} {self.table}/{key} does not fit {self._model.__name__}: {cause}"
        return ModelMismatch(message, detail={"table": self.table, "key": key})


def _is_pydantic(model: object) -> bool:
    return hasattr(model, "__pydantic_validator__")


def _dump(value: Any) -> Any:
    """Called for the types that msgspec lacks. Pydantic's JSON mode would store a secret as asterisks."""
    if not _is_pydantic(value):
        raise TypeError(f"a {type(value).__name__} can't be stored")
    import msgspec
    from pydantic_core import to_jsonable_python

    def other(part: Any) -> Any:
        return part.get_secret_value() if hasattr(part, "get_secret_value") else to_jsonable_python(part)

    fields = value.model_dump(by_alias=False, round_trip=True)
    return msgspec.to_builtins(fields, builtin_types=_BINARY, enc_hook=other)


def _load(model: Any, plain: Any) -> Any:
    if not _is_pydantic(model):
        raise TypeError(f"a {model!r} can't be stored")
    return model.model_validate(plain, strict=False, by_alias=False, by_name=True)
