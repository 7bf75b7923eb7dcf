"""Typed tables store instances of a dataclass or a pydantic model as plain maps, and validate them.

Each test runs on every kind of store `db` (see conftest.py). `name` is a name that no other test uses.
`@covers` lists the public methods that a test specifies.
"""

from dataclasses import dataclass, field, replace
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import pydantic
import pytest

from neumann.errors import BadInput, ConditionFailed, ModelMismatch
from tests.contract import covers
from tests.contract.models import NOON, Plan


@dataclass
class User:
    id: UUID
    joined: datetime
    balance: Decimal
    plan: Plan
    photo: bytes = b"\xff"
    visits: dict[int, list[datetime]] = field(default_factory=dict)


class Member(pydantic.BaseModel, strict=True):
    """The same fields as `User`, in a pydantic model."""

    id: UUID
    joined: datetime
    balance: Decimal
    plan: Plan
    photo: bytes = b"\xff"
    visits: dict[int, list[datetime]] = {}


class Login(pydantic.BaseModel):
    name: str = pydantic.Field("nobody", validation_alias="userName")
    password: pydantic.SecretStr
    site: pydantic.HttpUrl


@dataclass
class Account:
    login: Login


FIELDS = {"id": UUID(int=7), "joined": NOON, "balance": Decimal("1.10"), "plan": Plan.PAID}
ANN = User(**FIELDS)


@covers(
    "Store.table", "Table.get", "Table.get_many", "Table.put", "Table.delete", "Table.update", "Table.scan"
)
@pytest.mark.parametrize("model", [User, Member])
def test_a_model_is_stored_as_a_plain_map(db, model):
    users = db.table(model.__name__, model)
    ann = model(**FIELDS, visits={1: [NOON]})

    revision = users.put("ann", ann, if_absent=True)

    row = users.get("ann")
    assert (row.table, row.key, row.value, row.revision) == (users.name, "ann", ann, revision)
    assert users.get("bob") is None
    assert db.get(users.name, "ann").value == {
        "id": str(UUID(int=7)),
        "joined": "2026-01-02T12:00:00Z",
        "balance": "1.10",
        "plan": "paid",
        "photo": b"\xff",
        "visits": {1: ["2026-01-02T12:00:00Z"]},
    }

    # The other methods take and return instances too.
    assert users.update("bob", lambda old: old or ann) == ann
    assert [row.key for row in users.scan(after="ann")] == ["bob"]
    with pytest.raises(ConditionFailed):
        users.delete("bob", if_revision=revision)
    users.delete("bob")
    assert [row and row.value for row in users.get_many(["bob", "ann"])] == [None, ann]


def test_a_table_without_a_model_has_the_values_and_rows_of_the_store(db, name):
    pages = db.table(name)

    pages.put("a", {"links": 2})
    pages.put("b", {"links": 1}, if_absent=True)
    pages.put("b", {"links": 3}, if_revision=pages.get("b").revision)
    assert pages.update("c", lambda old: old or [1, b"2"]) == [1, b"2"]

    rows = list(db.scan(name))
    assert [row.value for row in rows] == [{"links": 2}, {"links": 3}, [1, b"2"]]
    assert list(pages.scan()) == rows
    assert pages.get_many(["x", "a"]) == [None, rows[0]]
    assert list(pages.find(order_by="links", after=rows[0])) == [rows[1]]
    assert pages.count({"links": 3}) == 1
    assert db.get("neumann_models", name) is None


def test_a_table_without_a_model_in_a_transaction(db, name):
    db.put(name, "a", {"n": 1})

    def copy(tx):
        table = tx.table(name)
        table.put("b", table.get("a").value)
        table.update("a", lambda value: {"n": value["n"] + 1})
        return [row.key for row in table.find({"n": 1})]

    assert db.transact(copy) == ["b"]
    assert [row.value for row in db.scan(name)] == [{"n": 2}, {"n": 1}]


def test_keep_unknown_needs_a_model(db, name):
    with pytest.raises(BadInput):
        db.table(name, keep_unknown=False)


def test_secrets_and_aliases_of_a_nested_pydantic_model_survive(db):
    account = Account(Login(userName="ann", password="hunter2", site="https://example.com/"))
    db.table("accounts", Account).put("ann", account)
    assert db.table("accounts", Account).get("ann").value == account


@pytest.mark.parametrize("model", [User, Member])
def test_a_row_that_does_not_fit_raises_with_its_key(db, model):
    db.put("misfits", "bob", {"id": 5})
    users = db.table("misfits", model)

    for read in (lambda: users.get("bob"), lambda: list(users.scan()), lambda: users.update("bob", id)):
        with pytest.raises(ModelMismatch) as raised:
            read()
        assert raised.value.detail == {"table": "misfits", "key": "bob"}


@pytest.mark.parametrize(
    "value",
    [
        pytest.param(replace(ANN, joined="soon"), id="invalid datetime"),
        pytest.param(replace(ANN, plan=Path()), id="invalid enum member"),
        pytest.param(FIELDS, id="plain dict"),
        pytest.param(None, id="None"),
    ],
)
def test_a_value_that_could_not_be_read_is_not_written(db, value):
    with pytest.raises(ModelMismatch):
        db.table("refused", User).put("ann", value)
    assert db.get("refused", "ann") is None


@pytest.mark.parametrize(
    "model",
    [pytest.param(dict, id="dict"), pytest.param(ANN, id="an instance"), pytest.param("User", id="a name")],
)
def test_other_models_are_refused(db, model):
    with pytest.raises(BadInput):
        db.table("users", model)


def test_a_plain_put_names_the_field_that_it_refuses(db):
    with pytest.raises(BadInput) as raised:
        db.put("plain", "ann", {"name": "ann", "visits": [{"at": 1}, {"at": NOON}]})
    assert raised.value.detail == {"field": "visits[1].at"}
    assert "db.table(" in raised.value.remedy

    # The search for that field ends even in a value that contains itself.
    cycle = []
    cycle.append(cycle)
    with pytest.raises(BadInput):
        db.put("plain", "ann", cycle)


@covers(
    "Transaction.table",
    "TransactionTable.get",
    "TransactionTable.put",
    "TransactionTable.delete",
    "TransactionTable.scan",
)
def test_a_table_in_a_transaction(db, name):
    db.table(name, User).put("ann", ANN)

    def rename(tx):
        users = tx.table(name, User)
        users.put("anna", users.get("ann").value)
        users.delete("ann")
        return [(row.key, row.value) for row in users.scan(prefix="a")]

    assert db.transact(rename) == [("anna", ANN)]
    assert [(row.key, row.value) for row in db.table(name, User).scan()] == [("anna", ANN)]
