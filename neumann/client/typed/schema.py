"""The fields of a model, whichever library defines it."""

from __future__ import annotations

import dataclasses
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from types import UnionType
from typing import Annotated, Any, Literal, NamedTuple, TypeVar, get_args, get_origin

CACHED_MAX = 1024  # a program may create classes without end
_Unresolved = TypeVar("_Unresolved")


@dataclasses.dataclass(eq=False)
class Field:
    name: str
    annotation: Any
    default: Any = dataclasses.MISSING  # only a constant
    factory: Callable[[], Any] | None = None  # only one without arguments
    aliases: tuple[tuple[str | int, ...], ...] = ()  # paths into the stored map
    metadata: tuple[Any, ...] = ()
    is_stored: bool = True
    is_compared: bool = True
    is_init: bool = True
    is_untyped: bool = False  # some part of it is read back as a plain value


class Traits(NamedTuple):
    """What a model and those nested in it use. Reads skip the steps for everything else."""

    has_aliases: bool
    has_hooks: bool
    has_nested_models: bool
    has_non_init_fields: bool
    has_pydantic_dataclass: bool


def is_pydantic(cls: Any) -> bool:
    return isinstance(cls, type) and "__pydantic_validator__" in vars(cls)


def is_model(cls: Any) -> bool:
    return isinstance(cls, type) and (dataclasses.is_dataclass(cls) or is_pydantic(cls))


def is_pydantic_dataclass(cls: Any) -> bool:
    return is_pydantic(cls) and dataclasses.is_dataclass(cls)


def is_root_model(cls: Any) -> bool:
    """Whether it is stored as the value of its only field, `root`."""
    return getattr(cls, "__pydantic_root_model__", False)


def config(cls: Any) -> Any:
    return getattr(cls, "__pydantic_config__" if dataclasses.is_dataclass(cls) else "model_config", {})


@lru_cache(CACHED_MAX)
def fields(cls: Any) -> Mapping[str, Field]:
    """The fields by name. Empty for a class that has none, such as `str`."""
    found = list(_pydantic_fields(cls) if is_pydantic(cls) else _other_fields(cls))
    for field in found:
        field.is_untyped |= any(map(_is_untyped, parts(field.annotation)))
        field.is_compared &= field.is_stored and not field.name.startswith("_")
    return {field.name: field for field in found}


def _other_fields(cls: Any) -> Iterator[Field]:
    if is_model(cls):
        types = hints(cls)
        for one in dataclasses.fields(cls):
            annotation = types.get(one.name, _Unresolved)
            factory = None if one.default_factory is dataclasses.MISSING else one.default_factory
            yield Field(one.name, annotation, one.default, factory, is_compared=one.compare, is_init=one.init)
    else:  # msgspec also stores its own structs and the classes of attrs
        attributes = [one.name for one in getattr(cls, "__attrs_attrs__", ())]
        for name in getattr(cls, "__struct_fields__", attributes):
            yield Field(name, hints(cls).get(name, _Unresolved))


def _pydantic_fields(cls: Any) -> Iterator[Field]:
    from pydantic.dataclasses import rebuild_dataclass
    from pydantic_core import PydanticUndefined

    # This resolves forward references, and does nothing if the class is complete.
    if is_pydantic_dataclass(cls):
        rebuild_dataclass(cls, raise_errors=False)
        omitted = (field for field in _other_fields(cls) if field.name not in cls.__pydantic_fields__)
        yield from omitted  # those with `init=False` and no default
    else:
        cls.model_rebuild(raise_errors=False)
    declared = cls.__pydantic_fields__
    for name, info in declared.items():
        choices = getattr(info.validation_alias, "choices", [info.validation_alias])
        paths = [tuple(getattr(choice, "path", [choice])) for choice in choices if choice]
        yield Field(
            name,
            info.annotation,
            dataclasses.MISSING if info.default is PydanticUndefined else info.default,
            factory=None if info.default_factory_takes_validated_data else info.default_factory,
            # A value under the name of another field belongs to that field.
            aliases=tuple(path for path in paths if path[0] not in declared),
            metadata=tuple(info.metadata),
            is_stored=not info.exclude and not info.init_var,
            is_compared=not getattr(info, "exclude_if", None),
            is_init=info.init is not False,
            is_untyped=config(cls).get("use_enum_values", False),
        )


@lru_cache(CACHED_MAX)
def hints(cls: Any) -> Mapping[str, Any]:
    try:
        return typing.get_type_hints(cls, include_extras=True)
    except NameError:  # pydantic also resolves local names; msgspec reports them when it converts
        return {}


def alternatives(annotation: Any) -> list[Any]:
    """The members of a union, or else the type itself, without `Annotated`, `NewType` and the like."""
    origin = get_origin(annotation)
    if origin in (typing.Union, UnionType):
        return [one for member in get_args(annotation) for one in alternatives(member)]
    if origin in (Annotated, typing.Final, typing.Required, typing.NotRequired):
        return alternatives(get_args(annotation)[0])
    for attribute in ("__supertype__", "__value__"):
        if hasattr(annotation, attribute):
            return alternatives(getattr(annotation, attribute))
    return [annotation]


def has_named_items(cls: Any) -> bool:
    """Whether it is a TypedDict or a NamedTuple."""
    return hasattr(cls, "__required_keys__") or (issubclass(cls, tuple) and hasattr(cls, "_fields"))


def parts(annotation: Any) -> list[Any]:
    """All types in an annotation, without those in the fields of models."""
    found: list[Any] = []
    pending = alternatives(annotation)
    while pending:
        part = pending.pop()
        if part in found or get_origin(part) is Literal:
            continue
        found.append(part)
        is_named = isinstance(part, type) and has_named_items(part)
        for inner in hints(part).values() if is_named else get_args(part):
            pending += alternatives(inner)
    return found


def _is_untyped(part: Any) -> bool:
    if part in (Any, object) or isinstance(part, TypeVar):
        return True
    cls = get_origin(part) or part
    is_standard = isinstance(cls, type) and cls.__module__ in ("builtins", "collections", "collections.abc")
    is_container = is_standard and issubclass(cls, Iterable) and cls not in (str, bytes, bytearray)
    return is_container and not get_args(part)


def models_in(annotation: Any) -> set[Any]:
    """The models that a value of this type can contain, at any depth."""
    found = set()
    pending = [annotation]
    while pending:
        for part in parts(pending.pop()):
            cls = get_origin(part) or part
            if is_model(cls) and cls not in found:
                found.add(cls)
                pending += [field.annotation for field in fields(cls).values()]
    return found


def has_validator(cls: Any, field: Field) -> bool:
    """Whether a validator of this model can change the field."""
    if not is_pydantic(cls):
        return False
    declared = cls.__pydantic_decorators__
    of_fields = [*declared.field_validators.values(), *declared.validators.values()]
    return (
        bool(declared.model_validators or declared.root_validators)
        or any({field.name, "*"} & {*one.info.fields} for one in of_fields)
        or any(hasattr(one, "func") for one in field.metadata)
    )


@lru_cache(CACHED_MAX)
def has_hooks(cls: Any) -> bool:
    """Whether creating an instance can leave a field with another value than the one given."""
    hooks = ("__post_init__", "__pydantic_post_init__", "__pydantic_custom_init__")
    return (
        any(getattr(cls, name, None) for name in hooks)
        or any(has_validator(cls, field) for field in fields(cls).values())
        or not all(field.is_init for field in fields(cls).values())
    )


@lru_cache(CACHED_MAX)
def traits(model: Any) -> Traits:
    models = models_in(model)
    return Traits(
        has_aliases=any(field.aliases for cls in models for field in fields(cls).values()),
        has_hooks=any(map(has_hooks, models)),
        has_nested_models=any(models_in(field.annotation) for field in fields(model).values()),
        has_non_init_fields=any(not field.is_init for cls in models for field in fields(cls).values()),
        has_pydantic_dataclass=any(map(is_pydantic_dataclass, models)),
    )
