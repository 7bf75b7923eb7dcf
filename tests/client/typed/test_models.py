"""A typed row comes back as it was put, or the put is refused.

A *model* is the class of a table's values: a dataclass, a pydantic dataclass or a pydantic model. `Codec`
converts its instances to and from the stored form. Decoding runs the model's *hook* (`__post_init__` or
`model_post_init`) and validators again, which must not change the stored values.
"""

import enum
import itertools
import math
import traceback
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import AfterValidator, AliasChoices, AliasPath, BaseModel, Field, SecretStr

from neumann.client.typed import class_defaults
from neumann.client.typed.models import Codec
from neumann.errors import ModelMismatch
from neumann.format.command import pack_value, unpack_value

T = TypeVar("T")
LIBRARIES = ["dataclass", "pydantic dataclass", "pydantic"]
SERIALS = itertools.count()
SECRET = "hunter2"
NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)
Color = enum.Enum("Color", {"RED": "red", "BLUE": "blue"})
every_library = pytest.mark.parametrize("library", LIBRARIES)


def define(library, hook=None, **types):
    """Return a model of this library with the fields `types`, each a type or a pair of type and default.

    `hook(instance)` runs after each initialization.
    """
    if library == "pydantic":
        methods = {"model_post_init": lambda self, _: hook(self)} if hook else {}
        return pydantic.create_model("Model", __base__=type("Base", (BaseModel,), methods), **types)

    fields = [(name, *kind) if isinstance(kind, tuple) else (name, kind) for name, kind in types.items()]
    cls = make_dataclass("Model", fields, namespace={"__post_init__": hook} if hook else {})
    return cls if library == "dataclass" else pydantic.dataclasses.dataclass(cls)


def read(model, plain):
    """Return the instance that a table of `model` reads from the stored value `plain`."""
    return Codec("rows", model).decode("key", unpack_value(pack_value(plain)))


def round_trip(value):
    """Return what a table reads back after `value` was put."""
    return read(type(value), Codec("rows", type(value)).encode("key", value))


def assign_serial(self):
    """Give the instance a new serial number. As a hook, this has another result each time."""
    self.serial = next(SERIALS)


SCALARS = [
    (int, st.integers(-(2**63), 2**64 - 1)),
    (float, st.floats(allow_nan=False)),
    (bool, st.booleans()),
    (str, st.text("a1é", max_size=3)),
    (bytes, st.binary(max_size=3)),
    (Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    (datetime, st.datetimes(timezones=st.sampled_from([None, UTC]))),
    (date, st.dates()),
    (UUID, st.uuids()),
    (Color, st.sampled_from(Color)),
]


@st.composite
def models(draw, depth=2):
    """Draw a model with random fields, nested up to `depth`. Return it with a strategy for its instances."""
    types = {"serial": int}
    values = {"serial": st.just(0)}
    for name in "abc"[: draw(st.integers(1, 3))]:
        is_nested = depth and draw(st.booleans())
        kind, items = draw(models(depth - 1) if is_nested else st.sampled_from(SCALARS))
        shapes = [
            (kind, items),
            (kind | None, items | st.none()),
            (list[kind], st.lists(items, max_size=2)),
            (tuple[bool, kind], st.tuples(st.booleans(), items)),
            (dict[int, kind], st.dictionaries(st.integers(0, 3), items, max_size=2)),
        ]
        types[name], values[name] = shapes[draw(st.integers(0, len(shapes) - 1))]

    library = draw(st.sampled_from(LIBRARIES))
    hook = draw(st.sampled_from([None, assign_serial]))
    model = define(library, hook, **types)
    return model, st.fixed_dictionaries(values).map(lambda fields: model(**fields))


@pytest.mark.release
@settings(max_examples=100, derandomize=True, deadline=None, suppress_health_check=list(HealthCheck))
@given(st.data())
def test_generated_models_come_back_equal(data):
    _, instances = data.draw(models())
    value = data.draw(instances)
    assert round_trip(value) == value


@every_library
def test_changes_in_place_and_resets_are_undone(library):
    """When the row is read, the hook appends to a list and resets a field. The stored values win."""

    def start(self):
        self.events.append("created")
        self.state = "new"

    value = define(library, start, events=Any, state=str)(events=[], state="")

    value.state = "paid"

    assert round_trip(value) == value
    assert value.events == ["created"]


@pytest.mark.parametrize("decorate", [dataclass, pydantic.dataclasses.dataclass])
@every_library
def test_a_generated_id_is_kept_in_a_frozen_dataclass(library, decorate):
    @decorate(frozen=True, slots=True)
    class Order:
        id: int = field(init=False)

        def __post_init__(self):
            object.__setattr__(self, "id", next(SERIALS))

    value = define(library, order=Order)(order=Order())
    assert round_trip(value) == value


def test_post_init_still_converts_types_and_sets_other_attributes():
    def convert(self):
        self.home = Path(self.home)
        self.name = self.home.name

    value = read(define("dataclass", convert, home=str), {"home": "/a"})

    assert vars(value) == {"home": Path("/a"), "name": "a"}


@every_library
def test_a_migration_to_a_new_field_is_not_half_undone(library):
    """An old row has `euros` but no `cents`. If the hook moves the amount, its reset of `euros` is kept too.

    If it only fills in a default, the stored `euros` are restored. The stored `serial` is restored in both
    cases.
    """

    def migrate(self):
        self.cents += 100 * self.euros
        self.euros = 0
        assign_serial(self)

    def fill(self):
        self.cents = self.cents or 5
        self.euros = 0

    for hook, expected in ((migrate, (-1, 0, 200)), (fill, (-1, 2, 5))):
        model = define(library, hook, serial=int, euros=int, cents=(int, 0))
        value = read(model, {"serial": -1, "euros": 2})
        assert (value.serial, value.euros, value.cents) == expected
        assert round_trip(value) == value


@pydantic.dataclasses.dataclass(config={"extra": "forbid"})
class Card:
    """A model whose validators would change or reject its own stored values."""

    pin: Annotated[str, Field(max_length=4), AfterValidator(lambda pin: f"hash of {pin}")]
    tags: Annotated[list[str], pydantic.BeforeValidator(lambda text: text.split())]
    chip: pydantic.Base64Bytes
    note: str = Field(exclude=True)
    uses: list[int] = Field(default_factory=list)


def test_a_pydantic_dataclass_keeps_its_released_form():
    """`released` is the form in which an earlier release has stored this card."""
    card = Card("1234", "a b", b"YWJjZA==", "mine")
    released = {"pin": "hash of 1234", "tags": ["a", "b"], "chip": b"abcd", "note": "mine"}
    assert Codec("rows", Card).encode("key", card) == {**released, "uses": []}
    assert read(Card, {**released, "removed": 1}) == card
    assert read(define("dataclass", cards=list[Card]), {"cards": [released]}).cards == [card]

    # A required field is missing.
    del released["note"]
    with pytest.raises(ModelMismatch):
        read(Card, released)


def test_a_pydantic_dataclass_can_hold_the_types_of_pydantic():
    value = define("pydantic dataclass", home=Path, token=SecretStr)(home="/", token=SECRET)
    assert round_trip(value) == value


class Login(BaseModel):
    """A model that normalizes its email, and "hashes" its password by prepending "#"."""

    email: Annotated[str, AfterValidator(lambda text: text.lower())]
    password: Annotated[SecretStr, AfterValidator(lambda old: SecretStr(f"#{old.get_secret_value()}"))]


def test_validators_normalize_old_rows_but_do_not_hash_again():
    login = Login(email="ann", password="x")

    assert round_trip(login) == login
    assert read(Login, {"email": "ANN", "password": "#x"}) == login


def test_a_validator_of_another_field_does_not_hide_a_reset():
    class Visit(Login):
        state: str = ""

        def model_post_init(self, context):
            self.state = "new"

    assert read(Visit, {"email": "", "password": "", "state": "ended"}).state == "ended"


class Deposit(BaseModel):
    cents: int = 1


class Withdrawal(BaseModel):
    cents: int = 1


class Cheque(Deposit):
    bank: str = ""


@pytest.mark.parametrize(
    ("library", "kind", "value"),
    [
        pytest.param("pydantic", Deposit | Withdrawal, Withdrawal(), id="ambiguous union"),
        pytest.param(
            "pydantic",
            dict[str, tuple[Any, Deposit | Withdrawal]],
            {SECRET: (1, Withdrawal())},
            id="nested ambiguous union",
        ),
        pytest.param("pydantic", str | datetime, NOON, id="datetime would become text"),
        pytest.param("pydantic dataclass", list[Deposit], [Cheque()], id="subclass in a list"),
        pytest.param("dataclass", Deposit, Cheque(), id="subclass"),
        pytest.param("dataclass", float, 2**53 + 1, id="integer too large for a float"),
        pytest.param("dataclass", set[int], [1, 1], id="duplicates in a set"),
        pytest.param(
            "dataclass",
            Login,
            Login(email="", password="").model_copy(update={"email": "ANN"}),
            id="validator would change it",
        ),
    ],
)
def test_a_value_that_would_change_is_refused(library, kind, value):
    with pytest.raises(ModelMismatch, match="booking") as raised:
        round_trip(define(library, booking=kind)(booking=value))
    assert raised.value.remedy
    assert SECRET not in str(raised.value)


@dataclass(eq=False)
class Box[T]:
    item: T


class Session(BaseModel, extra="allow", use_enum_values=True):
    color: Color = Color.RED
    home: Path = "/"
    cache: int = Field(0, exclude=True)
    _serial: int = pydantic.PrivateAttr(default_factory=lambda: next(SERIALS))


@every_library
@pytest.mark.parametrize(
    ("kind", "value"),
    [
        pytest.param(list[float], (math.nan, 1), id="tuple for a list"),
        pytest.param(set[float], {math.nan, 1.0}, id="NaN in a set"),
        pytest.param(
            datetime,
            datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
            id="repeated hour",
        ),
        pytest.param(Any, {UUID(int=1): (NOON, Box(1), {Color.RED})}, id="objects in Any"),
        pytest.param(dict, {"at": NOON}, id="datetime in a plain dict"),
        pytest.param(Box[int], Box(1), id="generic without equality"),
        pytest.param(Session, Session(at=NOON), id="unset excluded, extra and private fields"),
    ],
)
def test_harmless_differences_are_accepted(library, kind, value):
    round_trip(define(library, part=kind)(part=value))


class Renamed(BaseModel, extra="forbid"):
    balance: int = Field(0, validation_alias=AliasChoices("credit", AliasPath("old", 0)))
    limit: int = Field(0, alias="balance")


@pydantic.dataclasses.dataclass
class RenamedDataclass:
    balance: int = Field(0, validation_alias=AliasChoices("credit", AliasPath("old", 0)))
    limit: int = Field(default_factory=int)


@every_library
@pytest.mark.parametrize("model", [Renamed, RenamedDataclass])
def test_aliases_are_read_and_a_stored_name_wins(library, model):
    outer = define(library, parts=list[Box[model]] | None)

    for plain in ({"credit": 7}, {"old": [7]}, {"credit": 1, "balance": 7}):
        for value in (read(model, plain), read(outer, {"parts": [{"item": plain}]}).parts[0].item):
            assert (value.balance, value.limit) == (7, 0)
            assert round_trip(value) == value


def test_a_union_uses_the_aliases_of_the_stored_member():
    old = define("pydantic", tag=Literal["old"], credit=int)
    new = define("pydantic", tag=Literal["new"], balance=(int, Field(0, alias="credit")))
    outer = define("pydantic", part=old | new)
    assert read(outer, {"part": {"tag": "new", "credit": 7}}).part.balance == 7
    assert read(outer, {"part": {"tag": "old", "credit": 7}}).part.credit == 7


@every_library
@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    ("kind", "plain", "hook"),
    [
        pytest.param(int, SECRET, None, id="int"),
        pytest.param(Color, SECRET, None, id="enum"),
        pytest.param(Literal["a"], SECRET, None, id="literal"),
        pytest.param(dict[str, int], {SECRET: SECRET}, None, id="secret key"),
        pytest.param(Login, {"password": SECRET}, None, id="missing field"),
        pytest.param(str, SECRET, lambda self: int(self.part), id="ValueError in a hook"),
        pytest.param(str, SECRET, lambda self: {}[self.part], id="KeyError in a hook"),
    ],
)
def test_no_error_shows_a_value(library, kind, plain, hook):
    model = define(library, hook, part=kind)

    with pytest.raises(ModelMismatch, match="lambda" if hook else "part") as raised:
        read(model, {"part": plain})

    assert SECRET not in "".join(traceback.format_exception(raised.value))
    assert raised.value.__context__ is None


@every_library
def test_cycles_and_huge_numbers_are_refused(library):
    cycle = []
    cycle.append(cycle)
    for kind, part in ((Any, cycle), (int, 10**5000), (float, 10**400)):
        value = define(library, part=kind)(part=1)
        value.part = part
        with pytest.raises(ModelMismatch):
            round_trip(value)


def test_a_dataclass_field_may_set_compare_to_none():
    """Bug: None in place of False raised a TypeError while the model was inspected."""
    model = define("dataclass", part=(int, field(compare=None)))

    assert round_trip(model(part=1)).part == 1


def test_a_pydantic_model_may_set_use_enum_values_to_none():
    """Bug: None in place of False raised a TypeError while the model was inspected."""

    class Paint(BaseModel, use_enum_values=None):
        color: Color

    assert round_trip(Paint(color=Color.RED)).color is Color.RED


def test_a_put_does_not_search_a_list_of_numbers_for_defaults():
    """Bug: it did so in Python if the model had another one inside, which slowed down large values."""

    class Numbers(list):
        def __iter__(self):
            raise AssertionError("the list was walked")

    Part = make_dataclass("Part", [("count", int, 1)])
    Document = make_dataclass("Document", [("part", Part), ("vector", list[float])])

    assert class_defaults.dump(Document(Part(), Numbers([0.5]))) == {"part": {"count": 1}, "vector": [0.5]}
