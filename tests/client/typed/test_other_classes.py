"""Typed rows with values that are not exactly of the declared class, such as NumPy's scalars.

The classes here imitate NumPy. tests/embedded/test_projects.py uses the real one.
"""

from dataclasses import make_dataclass
from typing import Any

import pydantic
import pytest
from pydantic_core import core_schema

import neumann.sync
from neumann.client.sql_params import sql_params
from neumann.client.typed.models import Codec
from neumann.client.typed.search import operand
from neumann.errors import BadInput, ModelMismatch
from neumann.format.command import pack_value


class Float64(float):
    """A subclass of `float`, like `numpy.float64`."""


class Int64:
    """A NumPy scalar that is not a subclass of `int`, and is converted by `item`."""

    __module__ = "numpy"

    def item(self):
        return 1


class datetime64(Int64):
    """A NumPy time in nanoseconds, whose `item` is an integer that equals no stored time."""

    __module__ = "numpy"


class Share(float):
    """A subclass of `float` with its own pydantic serializer, which writes 0.5 as "50%"."""

    @classmethod
    def __get_pydantic_core_schema__(cls, *_):
        return core_schema.no_info_plain_validator_function(
            lambda value: cls(float(value[:-1]) / 100 if isinstance(value, str) else value),
            serialization=core_schema.plain_serializer_function_ser_schema(lambda value: f"{value:.0%}"),
        )


class Untyped(pydantic.BaseModel):
    value: Any


def model_of(annotation):
    """Return a new dataclass `Score`, whose only field, `value`, has this annotation."""
    return make_dataclass("Score", [("value", annotation)])


def encode(instance):
    """Return the stored form of a typed value."""
    return Codec("scores", type(instance)).encode("1", instance)


@pytest.mark.parametrize("annotation", [float, float | None, Any])
def test_a_subclass_of_float_is_stored_as_a_float(annotation):
    assert encode(model_of(annotation)(Float64(2.25))) == {"value": 2.25}
    assert encode(model_of(list[annotation])([Float64(2.25)])) == {"value": [2.25]}


def test_for_an_integer_field_it_is_a_bound_but_not_a_value():
    """`operand` converts a value for a condition of `find`, where a fraction is a valid bound."""
    assert operand(model_of(int), "value", Float64(2.5)) == 2.5
    with pytest.raises(ModelMismatch):
        encode(model_of(int)(Float64(2.5)))


def test_its_own_serializer_decides_in_a_pydantic_dataclass():
    @pydantic.dataclasses.dataclass
    class Offer:
        discount: Share

    assert encode(Offer(Share(0.5))) == {"discount": "50%"}


@pytest.mark.parametrize(
    "use",
    [
        pytest.param(lambda value: pack_value({"count": value}), id="untyped row"),
        pytest.param(lambda value: encode(model_of(int)(value)), id="dataclass"),
        pytest.param(lambda value: encode(Untyped(value=value)), id="pydantic"),
        pytest.param(lambda value: operand(model_of(int), "value", value), id="condition of find"),
        pytest.param(lambda value: sql_params([value]), id="parameter of SQL"),
    ],
)
def test_only_the_refusal_of_a_numpy_scalar_names_its_conversion(use):
    """Bug: `.item()` was advised for a time too, and its result found no row."""
    for value in (Int64(), datetime64(), object()):
        with pytest.raises(BadInput) as refused:
            use(value)
        assert (".item()" in str(refused.value)) == (type(value) is Int64)


def test_a_class_that_was_defined_again_has_one_remedy_at_any_depth():
    first, second = model_of(int), model_of(int)

    with pytest.raises(ModelMismatch) as as_row:
        Codec("scores", first).encode("1", second(1))
    with pytest.raises(ModelMismatch) as as_field:
        encode(make_dataclass("Game", [("score", first)])(second(1)))

    assert as_row.value.remedy != ""
    assert as_field.value.remedy == as_row.value.remedy


def test_a_class_of_the_same_name_is_shown_with_its_module():
    other = model_of(int)
    other.__module__ = "billing"
    with pytest.raises(ModelMismatch, match=r"billing\.Score"):
        Codec("scores", model_of(int)).encode("1", other(1))


@pytest.mark.parametrize(
    "use",
    [
        pytest.param(lambda db, text: db.put("t", "k", {"name": text}), id="value"),
        pytest.param(lambda db, text: db.put("t", text, 1), id="key"),
        pytest.param(lambda db, text: db.table("t", Untyped).put("k", Untyped(value=text)), id="typed value"),
        pytest.param(lambda db, text: db.query("SELECT ?", [text]), id="parameter"),
    ],
)
def test_the_refusal_of_a_lone_surrogate_names_a_conversion_that_works(tmp_path, use):
    """Bug: it named only the codec or the function that had failed."""
    text = "caf\udce9"
    with neumann.sync.open(tmp_path) as db:
        with pytest.raises(BadInput, match=r'text\.encode\(errors="replace"\)\.decode\(\)'):
            use(db, text)
        use(db, text.encode(errors="replace").decode())
