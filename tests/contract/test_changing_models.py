"""Typed tables whose rows were written with another model, or that have no row yet.

A stored field that the model lacks is "unknown". When a row is read and written back, such fields are
kept, unless the table has `keep_unknown=False`. tests/client/typed/test_unknown_fields.py covers nested ones.

Each test runs on every kind of store `db` (see conftest.py). `name` is a name that no other test uses.
`@covers` lists the public methods that a test specifies.
"""

from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID, uuid4

import pydantic
import pytest

from neumann import Put, one_of
from neumann.errors import BadInput, ConditionFailed, ModelMismatch
from tests.contract import covers

# The field "plan" is unknown to `OldUser`. No warning may reveal its value.
USER_WITH_PLAN = {"name": "ann", "plan": "secret"}


@dataclass
class OldUser:
    """The model of a release that did not have the field "plan" yet."""

    name: str


def rename(user):
    return replace(user, name="Ann")


def warned_fields(caplog, *fields):
    """Return each of these fields once for each warning that names it. Fails if a value was logged."""
    records = [record for record in caplog.records if record.name == "neumann.client"]
    assert "secret" not in caplog.text
    return [field for record in records for field in fields if field in record.args]


@covers("TransactionTable.update", "TransactionTable.get_many", "TransactionTable.count")
@pytest.mark.parametrize("keep_unknown", [True, False, None])
def test_a_write_after_a_read_follows_keep_unknown(db, name, keep_unknown):
    """Bug: the default dropped the field, and a conditional put always did."""
    # Each of these rows is named after the way in which it is read before it is written.
    read_keys = ["update", "if_revision", "tx.update", "get", "get_many", "scan", "find", "untyped"]
    revision = db.batch([Put(name, key, USER_WITH_PLAN) for key in (*read_keys, "unread", "deleted")])
    table = db.table(name, OldUser, keep_unknown=keep_unknown)
    table.update("update", rename)
    table.put("if_revision", OldUser("Ann"), if_revision=revision)

    def edit(tx):
        list(tx.scan(name, prefix="untyped"))
        users = tx.table(name, OldUser)
        assert users.count({"name": one_of(["ann"])}) == 8  # Two of the ten are already renamed.
        assert users.update("tx.update", rename) == OldUser("Ann")

        users.get("deleted")
        users.delete("deleted")

        rows = [users.get("get"), *users.get_many(["get_many"]), *users.scan(prefix="scan")]
        rows += users.find({"name": "ann"}, limit=1)

        # Write twice each row that has not been renamed yet.
        for key in 2 * [*(row.key for row in rows), "untyped", "unread", "deleted"]:
            tx.table(name, OldUser).put(key, OldUser("Ann"))

    db.transact(edit)

    assert {row.value["name"] for row in db.scan(name)} == {"Ann"}
    keys_with_plan = {row.key for row in db.find(name, {"plan": "secret"})}
    assert keys_with_plan == (set() if keep_unknown is False else set(read_keys))


@pytest.mark.parametrize("read_method", ["scan", "find"])
def test_a_table_can_be_opened_after_its_rows_were_read(db, name, read_method):
    def edit(tx):
        for row in getattr(tx, read_method)(name):
            tx.table(name, OldUser).put(row.key, OldUser("Ann"))

    db.put(name, "a", USER_WITH_PLAN)
    db.transact(edit)

    assert db.get(name, "a").value == USER_WITH_PLAN | {"name": "Ann"}


@pytest.mark.integration
def test_a_long_scan_keeps_the_fields_or_refuses_the_put(db, name):
    """Past 8 MiB of scanned rows, a transaction remembers only rows with fields that an open model lacks."""

    def edit(tx):
        for _ in range(90):  # 90 times 100 kB exceeds that limit.
            list(tx.scan(name, prefix="large"))
        [row] = tx.scan(name, prefix="a")
        tx.table(name, OldUser).put(row.key, OldUser("Ann"))

    db.batch([Put(name, "a", USER_WITH_PLAN), Put(name, "large", {"name": 100_000 * "x"})])

    # The transaction learns of the model too late, so it refuses the put.
    with pytest.raises(BadInput):
        db.transact(edit)

    # If the table was opened with the model before, the field is kept.
    db.table(name, OldUser)
    db.transact(edit)
    assert db.get(name, "a").value == USER_WITH_PLAN | {"name": "Ann"}


def test_a_transaction_can_override_keep_unknown(db, name):
    db.put(name, "a", USER_WITH_PLAN)
    db.table(name, OldUser)

    db.transact(lambda tx: tx.table(name, OldUser, keep_unknown=False).update("a", rename))
    assert db.get(name, "a").value == {"name": "Ann"}

    with pytest.raises(BadInput):
        db.table(name, OldUser, keep_unknown="no")


def test_a_backfill_ends_when_the_table_is_opened_again(db, name):
    db.put(name, "a", USER_WITH_PLAN)
    db.table(name, OldUser, keep_unknown=False)
    db.table(name, OldUser)

    db.transact(lambda tx: tx.table(name, OldUser).update("a", rename))

    assert db.get(name, "a").value == USER_WITH_PLAN | {"name": "Ann"}


@dataclass
class Team:
    members: list[OldUser]
    notes: str = ""


def test_a_transaction_keeps_the_fields_of_an_item_that_it_changes_in_place(db, name):
    def edit(tx):
        teams = tx.table(name, Team)
        team = teams.get("a").value
        teams.get("a")
        for new_name in ("Anna", "Ann"):
            team.members[0].name = new_name
            teams.put("a", team)

    db.put(name, "a", {"members": [USER_WITH_PLAN]})
    db.transact(edit)

    assert db.get(name, "a").value["members"] == [USER_WITH_PLAN | {"name": "Ann"}]


def test_a_long_scan_keeps_nested_fields(db, name):
    def edit(tx):
        teams = tx.table(name, Team)
        for _ in range(90):  # 90 times 100 kB exceeds what a transaction remembers of complete rows.
            list(tx.scan(name, prefix="large"))
        list(tx.scan(name, prefix="a"))
        teams.put("a", Team([OldUser("ann")], "new"))

    db.put(name, "a", {"members": [USER_WITH_PLAN]})
    db.put(name, "large", {"members": [], "notes": 100_000 * "x"})
    db.transact(edit)

    assert db.get(name, "a").value == {"members": [USER_WITH_PLAN], "notes": "new"}


def test_a_conditional_put_keeps_an_unchanged_item_and_refuses_a_changed_one(db, name):
    teams = db.table(name, Team)
    first = db.put(name, "a", {"members": [USER_WITH_PLAN]})

    second = teams.put("a", Team([OldUser("bob"), OldUser("ann")]), if_revision=first)
    with pytest.raises(ModelMismatch):
        teams.put("a", Team([OldUser("Ann")]), if_revision=second)
    with pytest.raises(ConditionFailed):
        teams.put("a", Team([OldUser("Ann")]), if_revision=first)

    assert db.get(name, "a").value["members"] == [{"name": "bob"}, USER_WITH_PLAN]


def test_only_a_stored_row_that_does_not_fit_is_the_fault_of_the_server(db, name):
    """Bug: a row of a newer model gave the status 400, which blames the application's own caller."""
    users = db.table(name, OldUser)
    db.put(name, "a", {"name": 7})

    with pytest.raises(ModelMismatch) as of_row:
        users.get("a")
    with pytest.raises(ModelMismatch) as of_value:
        users.put("a", OldUser(7))

    assert of_row.value.http_status == 500
    assert of_value.value.http_status == 400


class Aliased(pydantic.BaseModel):
    """Reads "plan" under another name."""

    tier: str = pydantic.Field(validation_alias="plan")


class AllowsExtra(pydantic.BaseModel, extra="allow"):
    """Accepts any further field."""

    name: str


class Migrating(pydantic.BaseModel):
    """Reads "plan" in a validator, where neumann cannot see it."""

    tier: str

    @pydantic.model_validator(mode="before")
    @classmethod
    def read_plan(cls, plain):
        return {"tier": plain.get("plan") or plain["tier"]}


def test_what_the_model_reads_is_not_unknown(db, name):
    db.batch([Put(name, key, USER_WITH_PLAN) for key in "abc"])

    db.table(name, Aliased).update("a", lambda user: user)
    db.table(name, AllowsExtra).update("b", lambda user: AllowsExtra(name=user.name))
    db.table(name, Migrating).update("c", lambda user: Migrating(tier="free"))

    assert [row.value for row in db.scan(name)] == [
        {"name": "ann", "tier": "secret"},
        {"name": "ann"},
        {"name": "ann", "tier": "free"},
    ]


@dataclass
class Device:
    token: UUID = field(default_factory=uuid4)


@dataclass
class Generated:
    token: UUID = field(default_factory=uuid4)
    since: date = field(default_factory=date.today)
    devices: list[Device] = field(default_factory=list)
    tags: list[str] = field(default_factory=list)
    owner: OldUser = field(default_factory=lambda: OldUser("ann"))


class GeneratedByPydantic(pydantic.BaseModel):
    token: UUID = pydantic.Field(default_factory=uuid4)
    since: date = pydantic.Field(default_factory=date.today)
    devices: list[Device] = []
    tags: list[str] = pydantic.Field(default_factory=lambda: ["new"])
    owner: UUID = pydantic.Field(default_factory=uuid4, validation_alias="by")


@pytest.mark.parametrize("model", [Generated, GeneratedByPydantic])
def test_a_default_that_differs_at_every_read_is_reported_once(db, name, caplog, model):
    varying_fields = ["devices.token", "since", "token"]
    db.batch([Put(name, key, {"devices": [{}], "by": str(uuid4())}) for key in ("old", "backfilled")])

    users = db.table(name, model)

    # A write stores the generated values, so this row reads the same each time.
    assert users.update("backfilled", lambda user: user) == users.get("backfilled").value
    assert warned_fields(caplog, *varying_fields) == []

    # The other row gets new values at each read. Only the fields that can vary are reported.
    assert users.get("old").value != users.get("old").value
    assert sorted(warned_fields(caplog, *varying_fields, "tags", "owner")) == varying_fields


def test_the_check_of_a_default_factory_does_not_fail_a_read(db, name, caplog):
    @dataclass
    class Guest:
        seat: int = field(default_factory=[7].pop)  # A second call of this factory raises.

    db.put(name, "a", {})

    assert db.table(name, Guest).get("a").value == Guest(7)

    assert warned_fields(caplog, "seat") == ["seat"]


@dataclass
class Invoice:
    team: int
    due: datetime | None = None


@pytest.mark.parametrize(
    "incomparable", ["2020-01-01 10:00:00", "secret", 1_600_000_000], ids=["naive", "text", "number"]
)
def test_a_range_is_refused_until_it_can_compare_all_values(db, name, incomparable):
    """Bug: it left out such rows, with only a warning."""
    values = [{"due": "2021-01-01T00:00:00Z"}, {"due": None}, {}, {"team": 2, "due": incomparable}]
    db.batch([Put(name, str(number), {"team": 1, **value}) for number, value in enumerate(values)])

    def overdue(store, where=None):
        rows = store.table(name, Invoice).find(where, order_by="due", stop=datetime(2022, 1, 1, tzinfo=UTC))
        return [row.key for row in rows]

    # The incomparable value is in team 2.
    assert overdue(db, {"team": 1}) == ["0"]
    for where in ({"team": one_of([1, 2])}, {"team": 2}, None):
        with pytest.raises(BadInput) as refused:
            overdue(db, where)
        assert refused.value.detail == {"table": name, "field": "due", "key": "3"}
    with pytest.raises(BadInput):
        db.transact(overdue)

    db.update(name, "3", lambda row: row | {"due": "2020-01-01T10:00:00Z"})
    assert overdue(db) == ["3", "0"]


@pytest.mark.parametrize("where", [None, {"team": 2}, {"team": one_of([1, 2])}])
def test_a_range_is_refused_if_it_cannot_compare_a_write_of_its_transaction(db, name, where):
    """Bug: it left out that row in silence."""
    due = datetime(2021, 1, 1, tzinfo=UTC)

    def write_and_find(tx, last_due, where):
        invoices = tx.table(name, Invoice)
        invoices.put("a", Invoice(1, due))
        invoices.put("b", Invoice(2))
        invoices.put("c", Invoice(2, due))
        invoices.put("d", Invoice(2, last_due))
        return [row.key for row in invoices.find(where, order_by="due", start=due)]

    naive = due.replace(tzinfo=None)
    with pytest.raises(BadInput) as refused:
        db.transact(lambda tx: write_and_find(tx, naive, where))
    assert refused.value.detail == {"table": name, "field": "due", "key": "d"}

    assert db.transact(lambda tx: write_and_find(tx, due, where))[-2:] == ["c", "d"]
    assert db.transact(lambda tx: write_and_find(tx, naive, {"team": 1})) == ["a"]


def test_an_order_is_refused_while_only_some_times_have_a_zone(db, name):
    """Bug: January with a zone was newer than June without one, with only a warning."""
    june = datetime(2027, 6, 1)
    invoices = db.table(name, Invoice)
    invoices.put("january", Invoice(1, datetime(2027, 1, 1, tzinfo=UTC)))

    def oldest(table):
        return [row.key for row in table.find(order_by="due", limit=1)]

    def add_june_and_find(tx):
        tx.table(name, Invoice).put("june", Invoice(1, june))
        return oldest(tx.table(name, Invoice))

    def key_to_repair(function, argument):
        with pytest.raises(BadInput) as refused:
            function(argument)
        return refused.value.detail["key"]

    assert key_to_repair(db.transact, add_june_and_find) == "june"
    invoices.put("june", Invoice(1, june))
    assert key_to_repair(oldest, invoices) == "june"

    # A value that is no time sorts after both, and does not hide the mix.
    db.put(name, "unknown", {"team": 1, "due": "n/a"})
    assert key_to_repair(oldest, invoices) == "june"

    invoices.put("june", Invoice(1, june.replace(tzinfo=UTC)))
    assert oldest(invoices) == ["january"]


def test_a_range_omits_nan(db, name):
    @dataclass
    class Reading:
        level: float

    db.batch([Put(name, "known", {"level": 1.5}), Put(name, "unknown", {"level": float("nan")})])

    assert [row.key for row in db.table(name, Reading).find(order_by="level", start=0)] == ["known"]


def test_a_loop_over_a_range_can_change_the_type_of_its_rows(db, name, monkeypatch):
    monkeypatch.setattr("neumann.client.find.PAGE_ROWS", 1)
    db.batch([Put(name, key, {"team": 1, "due": "2020-01-01T10:00:00"}) for key in "abc"])
    invoices = db.table(name, Invoice)

    for row in invoices.find(order_by="due", start=datetime.fromisoformat("2020-01-01")):
        invoices.update(row.key, lambda old: replace(old, due=old.due.replace(tzinfo=UTC)))

    assert [row.value.due.tzinfo for row in invoices.scan()] == [UTC] * 3


def test_an_order_in_a_transaction_reports_values_that_it_cannot_compare(db, name, caplog):
    db.batch([Put(name, "a", {"team": 2}), Put(name, "b", {"team": "1"})])

    [row] = db.transact(lambda tx: list(tx.table(name, Invoice).find(order_by="team", limit=1)))

    assert row.key == "a"
    assert warned_fields(caplog, "team") == ["team"]


@dataclass
class Post:
    author: int
    hidden: bool = False
    editor: str | None = None


def test_sql_applies_an_added_default_and_refuses_mixed_types(db, name):
    """Bug: SQL read NULL where the typed table reads the default."""
    # Row "a" lacks `hidden`, and row "b" has its author as text.
    db.batch([Put(name, "a", {"author": 1}), Put(name, "b", {"author": "1", "hidden": False})])
    posts = db.table(name, Post, keep_unknown=True)

    assert posts.count({"hidden": False}) == 2

    assert db.query(f'SELECT key, editor FROM "{name}" WHERE hidden = 0').rows == [("a", None), ("b", None)]
    with pytest.raises(BadInput, match="CAST"):
        db.query(f'SELECT key FROM "{name}" WHERE author = 1')


@dataclass
class Payment:
    amount: Decimal | None
    refunded: bool = False


def test_sql_compares_decimals_and_times_as_the_model_does(db, name):
    """Bug: SQL compared a Decimal as text, so that 9.50 was above 100."""
    db.batch([Put(name, "a", {"amount": "9.50"}), Put(name, "b", {"amount": "250", "refunded": False})])
    db.table(name, Payment, keep_unknown=True)

    assert db.query(f'SELECT max(amount) FROM "{name}" WHERE NOT refunded').rows == [(250,)]
    assert db.query(f'SELECT amount FROM "{name}" WHERE amount < ?', [Decimal("100.00")]).rows == [("9.50",)]

    soon = datetime.now(timezone(timedelta(hours=-11))) + timedelta(hours=1)
    assert db.query(f'SELECT count(*) FROM "{name}" WHERE time < ?', [soon]).rows == [(2,)]

    for inexact in (Decimal(1) / 3, Decimal("NaN"), Decimal("1E+9999999"), soon.replace(tzinfo=None)):
        with pytest.raises(BadInput):
            db.query("SELECT ?", [inexact])


def test_an_opened_table_exists_for_sql(db, name):
    with pytest.raises(BadInput):
        db.query(f'SELECT * FROM "{name}"')

    # While it is empty, its columns come from the model. SQL ignores the case of its name.
    db.table(name, Invoice)
    empty = db.query(f'SELECT * FROM "{name.upper()}"')
    assert (empty.columns, empty.rows) == (["key", "revision", "time", "team", "due"], [])

    # With a row, a field that only the model has can be selected, but is not part of `*`.
    db.put(name, "a", {"team": 1})
    assert db.query(f'SELECT team, due FROM "{name}"').rows == [(1, None)]
    assert "due" not in db.query(f'SELECT * FROM "{name}"').columns

    # It still exists when it is empty again, and misspelled names are still errors.
    db.delete(name, "a")
    assert db.query(f'SELECT count(team) FROM "{name}"').rows == [(0,)]
    for mistyped in (f'SELECT teem FROM "{name}"', f'SELECT team FROM "{name}s"'):
        with pytest.raises(BadInput):
            db.query(mistyped)
