"""Carries the stored fields that a model lacks over to the value that replaces a row.

Such a field is *unknown*: a newer version of the model has written it, at any depth. A read leaves it out, so
`trace` records where it was, as a tree with an `Origin` for each *part*: a model, a map or a list. `carry`
then finds the origin of each part of the new value. That is the first of these that exists:

1. The origin of the very same object, wherever it is now.
2. For a field or an entry of a map, the origin at the same place, if it has the same class.
3. For an item of a list, the origin of an equal item in that list. A position does not identify an item.
"""

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, NamedTuple

from neumann.client.typed import class_defaults, compare, convert, schema, stored_values
from neumann.format.command import pack_value, unpack_value

_COLLECTIONS = (list, tuple, deque, set, frozenset)
_CONTAINERS = (dict, list)  # The plain forms of a part.


@dataclass(eq=False)
class Origin:
    """One part of a value, as it was read.

    Attributes:
        part: The object, which the application may change afterwards.
        dumped: The plain form that the object had. It lacks the unknown fields.
        stored: The plain form in the row.
        unknown: The unknown fields of this part itself.
        named: The origins of its fields or entries.
        items: The origins of its items, if it is a list.
        has_unknown: Whether it has an unknown field at any depth.
        has_unknown_value: Whether one of those is not None. A field that nobody has set is worth no refusal.
    """

    part: Any
    dumped: Any
    stored: Any
    unknown: dict[Any, Any] = field(default_factory=dict)
    named: dict[Any, Origin] = field(default_factory=dict)
    items: list[Origin] = field(default_factory=list)
    has_unknown: bool = False
    has_unknown_value: bool = False

    def walk(self) -> Iterator[Origin]:
        """Yield this origin, and all that it contains."""
        yield self
        for inner in (*self.named.values(), *self.items):
            yield from inner.walk()


class Carried(NamedTuple):
    """An unknown field of a part of the class `cls`. It belongs in `holder`, a map of the new plain value."""

    cls: type | None
    holder: dict[Any, Any]
    name: Any
    value: Any


class UnmatchedItem(Exception):
    """An item with an unknown value has left its list, and a new item may be a changed copy of it."""


# --- tracing a value that was read ----------------------------------------------------------------


def trace(value: Any, stored: Any) -> Origin | None:
    """Return the origin of an instance that was just read from `stored`, or None if no field is unknown."""
    if _is_flat(stored):
        return _trace_top_level(type(value), stored)

    try:
        dumped = unpack_value(pack_value(class_defaults.dump(value)))
    except Exception:  # A hook has created something that cannot be stored, which a write reports.
        return _trace_top_level(type(value), stored)
    if dumped == stored:
        return None

    origin = _trace(value, dumped, stored)
    return origin if origin.has_unknown else None


def trace_stored(model: Any, stored: Any) -> Origin | None:
    """Return the origin of a stored value whose instance is not at hand, or None if no field is unknown."""
    if not _is_flat(stored):
        with suppress(Exception):  # A put may replace a row that does not fit the model.
            return trace(stored_values.read(model, stored), stored)
    return _trace_top_level(model, stored)


def _is_flat(stored: Any) -> bool:
    """Return whether a stored value has no map inside it, so that only its own fields can be unknown."""
    if type(stored) not in _CONTAINERS:
        return True
    items = stored.values() if type(stored) is dict else stored
    return all(type(item) is list and _is_flat(item) for item in items if type(item) in _CONTAINERS)


def _trace_top_level(model: Any, stored: Any) -> Origin | None:
    unknown = _undeclared_fields(model, stored)
    return Origin(None, None, stored, unknown, has_unknown=True) if unknown else None


def _trace(part: Any, dumped: Any, stored: Any) -> Origin:
    origin = Origin(part, dumped, stored)
    content = _content(part)

    if type(dumped) is dict and type(stored) is dict:
        if cls := _class_of(content):
            undeclared = _undeclared_fields(cls, stored)
            # A serializer may write names that the model does not declare.
            origin.unknown = {name: item for name, item in undeclared.items() if name not in dumped}
            stored = convert.by_name(cls, stored)
        elif dumped.keys() < stored.keys():  # A TypedDict leaves out the keys that it does not declare.
            origin.unknown = {name: item for name, item in stored.items() if name not in dumped}
        elif len(dumped) == len(stored) and dumped.keys() != stored.keys():  # The read has converted keys.
            stored = dict(zip(dumped, stored.values(), strict=True))
        for name, inner in _named_parts(content, dumped):
            origin.named[name] = _trace(inner, dumped[name], stored.get(name))
    elif type(dumped) is list and type(stored) is list:
        origin.items = [_trace(*forms) for forms in _with_stored_items(_items(content, dumped), stored)]

    inner_origins = (*origin.named.values(), *origin.items)
    origin.has_unknown = bool(origin.unknown) or any(inner.has_unknown for inner in inner_origins)
    has_own_value = any(item is not None for item in origin.unknown.values())
    origin.has_unknown_value = has_own_value or any(inner.has_unknown_value for inner in inner_origins)
    return origin


def _with_stored_items(items: list[tuple[Any, Any]], stored: list[Any]) -> list[tuple[Any, Any, Any]]:
    """Add its stored form to each (item, dumped form).

    A set has its own order, and a validator may sort a list. So an item gets the first stored one that agrees
    with it. The items that a validator has changed get the remaining ones in order.
    """
    forms = [form for form in stored if type(form) in _CONTAINERS]
    signatures = _signatures([*forms, *(dumped for _, dumped in items)])

    # Compare only forms with the same signature, or a long list would take quadratic time.
    candidates: defaultdict[object, list[int]] = defaultdict(list)
    for position, signature in enumerate(signatures[: len(forms)]):
        candidates[signature].append(position)

    remaining = dict(enumerate(forms))
    agreeing = []
    for (_, dumped), signature in zip(items, signatures[len(forms) :], strict=True):
        found = next((n for n in candidates[signature] if _agrees(dumped, forms[n])), None)
        if found is not None:
            candidates[signature].remove(found)
        agreeing.append(None if found is None else remaining.pop(found))

    rest = iter(remaining.values())
    return [
        (item, dumped, next(rest, None) if form is None else form)
        for (item, dumped), form in zip(items, agreeing, strict=True)
    ]


def _signatures(forms: list[Any]) -> list[object]:
    """Return a hashable summary of each plain value. Values that agree have the same one."""
    if forms and all(type(form) is dict for form in forms):
        shared_names = set(forms[0]).intersection(*forms)
        columns = [_signatures([form[name] for form in forms]) for name in shared_names]
        return [tuple(column[n] for column in columns) for n in range(len(forms))]
    return [None if type(form) in _CONTAINERS else form for form in forms]


def _agrees(dumped: Any, stored: Any) -> bool:
    """Return whether two plain values are equal, apart from the fields that only one of them has."""
    if type(dumped) is dict and type(stored) is dict:
        return all(_agrees(item, stored[name]) for name, item in dumped.items() if name in stored)
    if type(dumped) is list and type(stored) is list:
        return len(dumped) == len(stored) and all(map(_agrees, dumped, stored, strict=True))
    return bool(dumped == stored)


def _undeclared_fields(model: Any, stored: Any) -> dict[Any, Any]:
    """Return the top-level fields of a stored value that the model does not read."""
    known = _known_names(model)
    if known is None or not isinstance(stored, dict) or known.issuperset(stored):
        return {}
    return {name: item for name, item in stored.items() if name not in known}


@lru_cache(schema.CACHED_MAX)
def _known_names(model: Any) -> frozenset[object] | None:
    """Return the top-level names and aliases that a model reads, or None if it holds every stored field."""
    # A pydantic dataclass is stored without its extras.
    has_extras = schema.config(model).get("extra") == "allow" and not schema.is_pydantic_dataclass(model)
    if has_extras or schema.is_root_model(model):
        return None
    fields = schema.fields(model)
    return frozenset({*fields, *(path[0] for declared in fields.values() for path in declared.aliases)})


# --- carrying the fields over to a new value ------------------------------------------------------


def closest(origins: list[Origin], value: Any, plain: Any) -> Origin:
    """Return the last of the origins that share the most objects with `value`, whose form is `plain`."""
    identities = {id(origin.part) for origin in _trace(value, plain, plain).walk()}
    return max(reversed(origins), key=lambda root: sum(id(old.part) in identities for old in root.walk()))


def carry(origin: Origin, value: Any, plain: Any) -> list[Carried]:
    """Return the unknown fields of `origin` that belong in `plain`, the plain form of the new `value`.

    Raises UnmatchedItem if that cannot be told for an item of a list.
    """
    matching = _Matching(origin)
    matching.visit(value, plain, origin)
    matching.check_departed_items()
    return matching.carried


class _Matching:
    """Finds the origins of the parts of one new value."""

    def __init__(self, root: Origin) -> None:
        self.carried: list[Carried] = []
        self._by_identity = {id(origin.part): origin for origin in root.walk()}
        self._matched: set[Origin] = set()
        self._new_classes: set[type] = set()  # The classes of the models without an origin.
        self._lists: list[tuple[Origin, bool]] = []  # Each matched list, and whether it has a new item.

    def visit(self, part: Any, plain: Any, origin: Origin | None) -> None:
        """Collect the unknown fields of a part with this origin, and of the parts inside it."""
        content = _content(part)
        cls = _class_of(content)
        if origin is not None:
            self._matched.add(origin)
        elif cls is not None:
            self._new_classes.add(cls)

        if type(plain) is list:
            self._visit_items(_items(content, plain), origin)
        elif type(plain) is dict:
            for name, item in origin.unknown.items() if origin else ():
                if name not in plain:
                    self.carried.append(Carried(cls, plain, name, item))
            for name, inner in _named_parts(content, plain):
                self.visit(inner, plain[name], self._origin_of(inner, origin and origin.named.get(name)))

    def check_departed_items(self) -> None:
        """Raise UnmatchedItem if an item with an unknown value is gone, and a new part may be its copy."""
        for origin, has_new_item in self._lists:
            for item in origin.items:
                has_departed = item.has_unknown_value and item not in self._matched
                # A copy may also have moved to another list or field.
                if has_departed and (has_new_item or _class_of(_content(item.part)) in self._new_classes):
                    raise UnmatchedItem

    def _origin_of(self, part: Any, at_same_place: Origin | None) -> Origin | None:
        if same_object := self._by_identity.get(id(part)):
            return same_object
        # Another member of a union inherits nothing.
        is_same_class = at_same_place is not None and _class_of(at_same_place.part) is _class_of(part)
        return at_same_place if is_same_class else None

    def _visit_items(self, items: list[tuple[Any, Any]], origin: Origin | None) -> None:
        # Group the old items that are not in the new list as objects, so that equal ones can replace them.
        identities = {id(item) for item, _ in items}
        replaceable: defaultdict[object, deque[Origin]] = defaultdict(deque)
        for old in origin.items if origin else ():
            if id(old.part) not in identities:
                replaceable[_class_of(old.part), pack_value(old.dumped)].append(old)

        has_new_item = False
        replaced: list[tuple[Origin, deque[Origin]]] = []
        for item, plain in items:
            found = self._by_identity.get(id(item))
            if found is None and (equal := replaceable.get((_class_of(item), pack_value(plain)))):
                found = equal.popleft()
                replaced.append((found, equal))
            has_new_item |= found is None
            self.visit(item, plain, found)

        # If only some of several equal items remain, their unknown fields must not tell them apart.
        for kept, equal in replaced:
            different = [gone for gone in equal if gone.stored != kept.stored]
            if any(gone.has_unknown_value or kept.has_unknown_value for gone in different):
                raise UnmatchedItem

        if origin is not None:
            self._lists.append((origin, has_new_item))


# --- the parts of a value -------------------------------------------------------------------------


def _content(part: Any) -> Any:
    """Return what is stored for a part, which is the part itself unless it is a RootModel."""
    return _content(part.root) if schema.is_root_model(type(part)) else part


def _class_of(part: Any) -> type | None:
    """Return the class of a part that has fields, and None for a map or a list."""
    cls: type = type(part)
    return compare.class_of(part) if schema.is_model(cls) or schema.fields(cls) else None


def _named_parts(content: Any, plain: dict[Any, Any]) -> list[tuple[Any, Any]]:
    """Return the fields or entries that are parts, each with its name in the plain form."""
    if isinstance(content, Mapping):
        named = list(zip(plain, content.values(), strict=True)) if len(content) == len(plain) else []
    else:
        fields = schema.fields(content.__class__)
        stored_names = getattr(type(content), "__struct_encode_fields__", fields)  # A struct may rename.
        values = (schema.field_value(content, name) for name in fields)
        named = list(zip(stored_names, values, strict=True))
    return [(name, inner) for name, inner in named if type(plain.get(name)) in _CONTAINERS]


def _items(content: Any, plain: list[Any]) -> list[tuple[Any, Any]]:
    """Return the items that are parts, each with its plain form."""
    if not isinstance(content, _COLLECTIONS) or len(content) != len(plain):
        return []
    return [(item, form) for item, form in zip(content, plain, strict=True) if type(form) in _CONTAINERS]
