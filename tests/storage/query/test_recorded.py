"""A reader without a model reads a table as its record says, and gets the types of the model's fields.

Bug: only the client that had opened a typed table knew its types. Others were refused, or got wrong rows.
"""

from dataclasses import dataclass, field, make_dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, NamedTuple, TypedDict
from uuid import UUID, uuid4

import pydantic
import pytest

from neumann.errors import BadInput
from neumann.format.command import MODELS_TABLE
from tests.storage.query.written import fields_of, written_by
from tests.support.query_state import rows_of, run_query, run_with


@dataclass
class Order:
    total: Decimal
    state: str = "new"


TextOrder = make_dataclass("TextOrder", [("total", str)])
FloatOrder = make_dataclass("FloatOrder", [("total", float)])
StateOnly = make_dataclass("StateOnly", [("state", str, "open")])
ORDERS = {"small": {"total": "9.50"}, "large": {"total": "250.00", "state": "paid"}}
LARGEST = "SELECT key FROM orders ORDER BY total DESC LIMIT 1"


@pytest.mark.parametrize(
    "writers",
    [
        pytest.param([Order], id="one model"),
        pytest.param([FloatOrder, Order], id="a later type wins"),
        pytest.param([Order, TextOrder], id="str replaces no Decimal"),
        pytest.param([Order, make_dataclass("Loose", [("total", Any | None)])], id="Any replaces no type"),
        pytest.param([Order, StateOnly], id="no field is removed"),
        pytest.param([Order, make_dataclass("Strict", [("state", str)])], id="no default is erased"),
    ],
)
def test_writers_are_merged_by_field(writers):
    """Bug: a script's model changed the type or the default by which SQL read the application's rows."""
    view = written_by({"orders": writers}, orders=ORDERS)

    assert rows_of(view, LARGEST) == [("large",)]
    with pytest.raises(BadInput, match="COALESCE"):
        run_query(view, "SELECT key FROM orders WHERE state = 'new'")


def test_a_time_can_become_a_number():
    writers = [make_dataclass("Visit", [("at", kind)]) for kind in (datetime, int)]
    view = written_by({"t": writers}, t={"early": {"at": 9}, "late": {"at": 100}})
    assert rows_of(view, "SELECT key FROM t WHERE at > 10") == [("late",)]


def test_the_own_model_of_a_reader_wins_by_field():
    view = written_by({"orders": [Order], "carts": [Order]}, orders=ORDERS)
    own = {
        "models": {"orders": ["total"], "carts": ["total"]},
        "modeled": {"orders": fields_of(TextOrder), "carts": fields_of(TextOrder)},
    }

    assert run_with(view, "SELECT state FROM orders ORDER BY total DESC", **own).rows == [(None,), ("paid",)]
    assert run_with(view, "SELECT total, state FROM carts", **own).rows == []


def test_an_alias_is_recorded_and_outlasts_a_writer_without_it():
    class Account(pydantic.BaseModel):
        balance: Decimal = pydantic.Field(validation_alias="credit")

    Script = make_dataclass("Script", [("balance", Decimal)])
    view = written_by({"t": [Account, Script]}, t={"old": {"credit": "50"}, "new": {"balance": "9"}})
    assert rows_of(view, "SELECT key FROM t WHERE balance > 10") == [("old",)]


@pytest.mark.parametrize(
    ("later_fields", "balance"),
    [
        pytest.param(["balance", "credit"], None, id="the old name is reused"),
        pytest.param(["credit"], 50, id="an old writer in a deployment"),
    ],
)
def test_an_alias_ends_only_if_a_model_has_both_names(later_fields, balance):
    """Bug: a new field with a name that was used before also showed as the renamed field."""

    class Renamed(pydantic.BaseModel):
        balance: int = pydantic.Field(validation_alias="credit")

    Later = make_dataclass("Later", [(name, int) for name in later_fields])
    view = written_by({"t": [Renamed, Later]}, t={"a": {"credit": 50}})

    assert rows_of(view, "SELECT balance, credit FROM t") == [(balance, 50)]


def test_a_record_serves_an_emptied_table_and_a_name_in_another_case():
    view = written_by({"orders": [Order], "carts": [Order]}, orders=ORDERS)

    assert rows_of(view, LARGEST.upper()) == [("large",)]
    assert run_query(view, "SELECT * FROM Carts").columns == ["key", "revision", "time", "total", "state"]
    with pytest.raises(BadInput, match="unknown or empty"):
        run_query(view, "SELECT * FROM cart")


@pytest.mark.parametrize(
    "record", [7, [1], {"total": 1}, {"total": {"kind": 2, "aliases": [], "default": 0}}]
)
def test_an_unreadable_record_counts_as_none(record):
    view = written_by({}, orders=ORDERS, **{MODELS_TABLE: {"orders": record}})
    assert rows_of(view, "SELECT total FROM orders") == [("250.00",), ("9.50",)]


@pytest.mark.parametrize("unfit", ["n/a", "123456789012345678901"])
def test_a_record_hides_no_row_that_does_not_fit(unfit):
    Sale = make_dataclass("Sale", [("total", Decimal), ("tax", Decimal)])
    rows = {"bad": {"total": unfit, "tax": "10"}, "good": {"total": "9.50", "tax": "9"}}
    view = written_by({"t": [Sale]}, t=rows)

    assert rows_of(view, "SELECT key FROM t WHERE total = ?", [unfit]) == [("bad",)]
    # The other field stays a Decimal.
    assert rows_of(view, "SELECT total FROM t ORDER BY tax") == [("9.50",), (unfit,)]
    with pytest.raises(BadInput, match="Decimal"):
        run_query(view, "SELECT SUM(total) FROM t")
    assert rows_of(view, "SELECT SUM(total) FROM t WHERE key != 'bad'") == [(9.5,)]


def test_whole_prices_beside_an_unfit_one_are_not_sorted_as_names():
    """Bug: 9 was the largest price."""
    view = written_by({"t": [Order]}, t={total: {"total": total} for total in ("9", "250", "n/a")})
    with pytest.raises(BadInput, match="CAST"):
        run_query(view, "SELECT key FROM t WHERE total != 'n/a' ORDER BY total DESC")


def test_a_default_that_only_the_model_can_compute_is_null_to_other_readers():
    Ticket = make_dataclass("Ticket", [("id", UUID, field(default_factory=uuid4))])
    view = written_by({"t": [Ticket]}, t={"new": Ticket(), "old": {}})
    assert rows_of(view, "SELECT key FROM t WHERE id IS NULL") == [("old",)]


# --- defaults --------------------------------------------------------------------------------------


@pytest.fixture
def shop():
    """Two orders, of which "small" lacks its `state`, and a user who has a field of the same name."""
    return written_by({"orders": [Order]}, orders=ORDERS, users={"small": {"state": "active"}})


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT key FROM orders WHERE state = 'paid'",
        "SELECT key FROM orders WHERE state IS NOT 'paid'",
        "SELECT key FROM orders WHERE 'new' NOT IN (state)",
        "SELECT COUNT(state) FROM orders",
        "SELECT COALESCE(state || '!', '') FROM orders",
        "SELECT state LIKE 'n%' FROM orders",
        "SELECT DISTINCT state FROM orders",
        "SELECT state, COUNT(*) FROM orders GROUP BY 1",
        "SELECT key, state FROM orders ORDER BY key > '', (2)",
        "SELECT state AS s FROM orders ORDER BY s",
        "SELECT state AS state FROM orders ORDER BY state",
        "SELECT state s FROM orders WHERE s = 'new'",
        "SELECT COALESCE(state, 'new') AS state FROM orders GROUP BY state",
        "SELECT COALESCE(state, 'new') AS state FROM orders ORDER BY orders.state",
        "SELECT COALESCE(state, 'new') AS state FROM orders ORDER BY state || ''",
        "SELECT COALESCE(state, 'new') AS state, RANK() OVER (ORDER BY state) FROM orders",
        "SELECT *, COALESCE(state, 'new') AS state FROM orders ORDER BY state",
        "SELECT state FROM orders EXCEPT SELECT 'new'",
        "SELECT 1 WHERE 'new' IN (SELECT state FROM orders)",
        "SELECT key FROM (SELECT * FROM orders) WHERE state = 'new'",
        "SELECT *, COALESCE(state, '') FROM orders ORDER BY 5",
        "WITH o(k, r, t, a, b) AS (SELECT * FROM orders) SELECT k FROM o WHERE b = 'new'",
        "SELECT COUNT(*) FROM orders JOIN users USING (state)",
        "SELECT COUNT(*) FROM orders NATURAL JOIN (SELECT 'new' AS state)",
    ],
)
def test_a_reader_without_the_model_cannot_compute_with_a_missing_default(shop, sql):
    """Bug: SQL gave such a row the default of the last writer, which may have been a script."""
    with pytest.raises(BadInput, match=r'COALESCE\("state", DEFAULT\)') as refused:
        run_query(shop, sql)

    assert "new" not in str(refused.value)
    assert "db.table" in refused.value.remedy


@pytest.mark.parametrize(
    ("sql", "last_cells"),
    [
        ("SELECT * FROM orders ORDER BY COALESCE(state, 0) LIMIT 0, 5", [None, "paid"]),
        ("SELECT key, o.state AS s FROM orders o ORDER BY 1", ["paid", None]),
        ("SELECT state FROM orders WHERE key IN (SELECT key FROM users)", [None]),
        ("SELECT * FROM orders WHERE EXISTS (SELECT * FROM users WHERE key = orders.key)", [None]),
        ("SELECT o.state FROM orders o JOIN users u USING (key) WHERE u.state = 'active'", [None]),
        ("SELECT key FROM orders WHERE state IS NULL", ["small"]),
        ("SELECT key FROM orders WHERE state NOT NULL", ["large"]),
        ("SELECT key FROM orders WHERE key = 'large' AND state = 'paid'", ["large"]),
        ("SELECT IFNULL(state, 'new') state FROM orders GROUP BY 1", ["new", "paid"]),
        ("SELECT * FROM (SELECT COALESCE(state, 'new') AS state FROM orders) WHERE state = 'new'", ["new"]),
    ],
)
def test_a_missing_default_can_be_listed_tested_and_replaced(shop, sql, last_cells):
    assert [row[-1] for row in run_query(shop, sql)] == last_cells


@pytest.mark.parametrize("order", ["state", "state ASC, key", "key = '', \"state\" LIMIT 2"])
def test_a_replaced_default_can_be_sorted_under_the_name_of_its_field(shop, order):
    """Bug: the statement was refused again after its author had followed the remedy."""
    sql = f"SELECT COALESCE(state, 'waiting') AS state FROM orders ORDER BY {order}"
    assert rows_of(shop, sql) == [("paid",), ("waiting",)]


@pytest.mark.parametrize(
    "declaration",
    [
        pytest.param(pydantic.PlainSerializer(int), id="serializer"),
        pytest.param(pydantic.Field(validation_alias=pydantic.AliasPath("old", "fee")), id="nested alias"),
    ],
)
def test_a_default_without_a_stored_form_needs_coalesce_too(declaration):
    """Bug: a sum left out the rows without the field in silence."""
    Sale = pydantic.create_model("Sale", fee=(Annotated[int, declaration], 5))
    Script = make_dataclass("Script", [("fee", int)])
    view = written_by({"t": [Sale, Script]}, t={"old": {}, "new": {"fee": 1}})

    with pytest.raises(BadInput, match="COALESCE"):
        run_query(view, "SELECT SUM(fee) FROM t")
    assert rows_of(view, "SELECT SUM(COALESCE(fee, 5)) FROM t") == [(6,)]


@pytest.mark.parametrize("name", ["order", "desc", "count", "steps"])
def test_coalesce_is_a_way_out_for_a_field_named_like_another_word_of_the_statement(name):
    view = written_by({"steps": [make_dataclass("Step", [(name, int, 1)])]}, steps={"a": {}, "b": {name: 2}})
    sql = f'SELECT COALESCE("{name}", 1), COUNT(*) FROM steps GROUP BY 1 ORDER BY 1 DESC'
    assert rows_of(view, sql) == [(2, 1), (1, 1)]


# --- texts and durations ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("SELECT key FROM t WHERE total = 7", [("a",)]),
        ("SELECT key FROM t WHERE total > '10' ORDER BY total", [("c",), ("a",)]),
        ("SELECT key FROM t WHERE CAST(total AS NUMERIC) > 9", [("c",)]),
        ("SELECT key FROM t WHERE total > (SELECT MIN(total) FROM t) ORDER BY key", [("a",), ("c",)]),
        ("SELECT key, '7' = total AS is_seven FROM t WHERE is_seven > 0", [("a", 1)]),
        ("SELECT key FROM (SELECT key, total * 1 AS total FROM t) WHERE total > 9", [("c",)]),
        (
            "WITH n(total) AS (SELECT COUNT(*) FROM t WHERE total != '') SELECT * FROM n WHERE total > 2",
            [(3,)],
        ),
        ("SELECT t.key FROM t JOIN numbers n ON n.key = t.key WHERE n.total > 2 AND t.total = 7", [("a",)]),
    ],
)
def test_a_str_is_a_text_column(sql, expected):
    """Bug: the number 7 did not find the id "7"."""
    rows = {"a": TextOrder("7"), "b": TextOrder("07"), "c": TextOrder("100")}
    view = written_by({"t": [TextOrder]}, t=rows, numbers={"a": {"total": 3}})
    assert rows_of(view, sql) == expected


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT key FROM t WHERE total > 9",
        "SELECT key FROM t WHERE total BETWEEN 1 AND 9",
        "SELECT key FROM t WHERE total > (SELECT AVG(total) FROM t)",
        "SELECT key FROM t WHERE (SELECT AVG(total) FROM t) < total",
        "SELECT key FROM (SELECT key, total AS price FROM t) WHERE 9 < price",
        "SELECT 1 FROM t JOIN numbers n ON n.total = 3 WHERE t.total > 9",
    ],
)
def test_a_str_is_not_compared_with_a_number_by_size(sql):
    view = written_by({"t": [TextOrder]}, t={"a": TextOrder("100")}, numbers={"a": {"total": 3}})
    with pytest.raises(BadInput, match="CAST"):
        run_query(view, sql)


def test_a_timedelta_counts_as_seconds():
    """Bug: the sum of durations was 0, and 90 minutes were longer than 10 hours."""
    Booking = make_dataclass("Booking", [("length", timedelta)])
    lengths = {"short": timedelta(minutes=90), "long": timedelta(days=400), "back": timedelta(seconds=-0.5)}
    rows = {key: Booking(length) for key, length in lengths.items()} | {"bad": {"length": "n/a"}}
    view = written_by({"t": [Booking]}, t=rows)

    assert rows_of(view, "SELECT SUM(length) FROM t") == [
        (sum(lengths.values(), timedelta()).total_seconds(),)
    ]
    assert rows_of(view, "SELECT key FROM t ORDER BY length") == [("back",), ("short",), ("long",), ("bad",)]
    assert rows_of(view, "SELECT length FROM t WHERE length IN (5400, 'n/a')") == [("n/a",), ("PT5400S",)]
    for operator in "=>":
        with pytest.raises(BadInput, match="seconds"):
            run_query(view, f"SELECT key FROM t WHERE length {operator} 'PT5400S'")


# --- nested times ----------------------------------------------------------------------------------

EARLY, LATE, BETWEEN = "2024-01-15T12:00:00+05:00", "2024-01-15T09:00:00Z", "'2024-01-15T08:00:00Z'"
"""As texts, EARLY is the greatest."""


@dataclass
class Step:
    at: datetime
    note: str
    price: Decimal
    following: Step | None = None


class Stamp(TypedDict):
    signed: datetime


class Pair(NamedTuple):
    first: datetime


@dataclass
class Parcel:
    last: Step
    steps: list[Step]
    scans: list[datetime]
    stamp: Stamp
    pair: Pair
    tags: list[str]


def parcels():
    """Return a view of the table "t", whose rows "early" and "late" have their time in each nested place."""
    rows = {}
    for key, time in (("early", EARLY), ("late", LATE)):
        step = {"at": time, "note": time, "price": "1"}
        rows[key] = {
            "last": step,
            "steps": [step],
            "scans": [time],
            "stamp": {"signed": time},
            "pair": [time],
            "tags": [key],
        }
    return written_by({"t": [Parcel]}, t=rows)


@pytest.mark.parametrize(
    "sql",
    [
        f"SELECT key FROM t WHERE last ->> 'at' > {BETWEEN}",
        f"SELECT key FROM t WHERE {BETWEEN} < json_extract(t.steps, '$[0].at')",
        f"SELECT key FROM t WHERE last ->> ?1 > {BETWEEN}",
        f"SELECT key FROM t WHERE scans ->> 0 > {BETWEEN} AND json_extract(pair, '$[0]') > {BETWEEN}",
        "SELECT key FROM t ORDER BY stamp ->> 'signed' DESC LIMIT 1",
        "SELECT key FROM t WHERE last ->> 'at' = '2024-01-15 09:00'",
        f"SELECT t.key FROM t, json_each(steps) s WHERE s.value ->> '$.at' > {BETWEEN}",
        f"SELECT t.key FROM t, json_each(scans) s WHERE s.value > {BETWEEN}",
        f"SELECT t.key FROM t, json_tree(steps) s WHERE s.key = 'at' AND atom > {BETWEEN}",
        f"SELECT k FROM (SELECT key k, last ->> 'at' AS x FROM t) GROUP BY k HAVING MAX(x) > {BETWEEN}",
        f"SELECT key FROM t WHERE (SELECT MAX(value) FROM json_each(scans)) > {BETWEEN}",
        "WITH s(k, value) AS (SELECT t.key, value FROM t, json_each(scans)) SELECT k FROM s "
        f"WHERE value > {BETWEEN}",
        "SELECT t.key FROM t, json_each(tags) WHERE value = 'LATE' COLLATE NOCASE AND scans NOTNULL",
        f"SELECT key FROM t WHERE json_extract(steps, '$[' || 0 || '].at') > {BETWEEN}",
        f"SELECT key FROM t WHERE steps ->> (printf('$[%d].at', 0)) > {BETWEEN}",
        "SELECT key FROM t WHERE '2024-01-15 09:00' IN (last ->> 'at', 'never')",
        "SELECT key FROM t WHERE '2024-01-15 09:00' IN (json_extract(last, '$.at'), 'never')",
        f"SELECT k FROM (SELECT key k, scans ->> '$' s FROM t), json_each(s) WHERE value > {BETWEEN}",
        f"SELECT k FROM (SELECT key k, scans s FROM t), json_each(s) WHERE value > {BETWEEN}",
        f"WITH c(k, s) AS (SELECT key, scans FROM t) SELECT k FROM c, json_each(s) WHERE value > {BETWEEN}",
        f"SELECT k FROM (SELECT key k, scans s FROM t) WHERE s ->> 0 > {BETWEEN}",
        f"WITH c(k, s) AS (SELECT key, scans FROM t) SELECT k FROM c WHERE c.s ->> '$[#-1]' > {BETWEEN}",
        "SELECT k FROM (SELECT key k, scans s FROM t) ORDER BY json_extract(s, '$[0]') DESC LIMIT 1",
        "SELECT k FROM (SELECT key k, scans s, 0 n FROM t) WHERE '2024-01-15 09:00' IN (s ->> n, 'never')",
        "SELECT k FROM (SELECT k, json(s) j FROM (SELECT key k, ifnull(scans, '[]') s FROM t)) "
        f"GROUP BY k HAVING MAX(j ->> 0) > {BETWEEN}",
        "SELECT k FROM (SELECT t.key k, json_group_array(value ->> 'at') s FROM t, json_each(steps) "
        f"GROUP BY 1) WHERE s ->> 0 > {BETWEEN}",
        f"SELECT key FROM t WHERE coalesce(scans, '[]') ->> 0 > {BETWEEN}",
        f"SELECT key FROM t WHERE json_extract(CASE WHEN 1 THEN scans END, '$[0]') > {BETWEEN}",
        f"SELECT key FROM t WHERE (SELECT scans FROM t u WHERE u.key = t.key) ->> 0 > {BETWEEN}",
        f"SELECT key FROM t WHERE datetime(last ->> 'at') BETWEEN {BETWEEN} AND '2024-01-15 24:00:00'",
        "SELECT key FROM t WHERE last ->> 'at' LIKE '%T09:00:00Z'",
        f"SELECT key FROM t WHERE last ->> 'note' < '2024-01-15T10:00:00Z' AND last ->> 'at' != {BETWEEN}",
    ],
)
def test_a_nested_time_compares_as_an_instant(sql):
    """Bug: it compared as text, so that its offset decided."""
    assert rows_of(parcels(), sql, ["at"] if "?" in sql else []) == [("late",)]


def test_a_nested_time_is_selected_as_it_is_stored():
    result = run_query(parcels(), "SELECT s.value, last ->> 'at' FROM t, json_each(scans) s ORDER BY 1")

    assert result.columns == ["value", "last ->> 'at'"]
    assert result.rows == [(EARLY, EARLY), (LATE, LATE)]
    spelled = 'SELECT "s".value, s.[value], (value) FROM t, json_each(scans) s'
    assert run_query(parcels(), spelled).columns == ["value"] * 3
    assert len(run_query(written_by({"t": [Parcel]}), "SELECT * FROM t").columns) == 3 + 6


def test_other_values_beside_nested_times_keep_their_type_and_collation():
    Gauge = make_dataclass("Gauge", [("value", Decimal), ("last", Step), ("scans", list[datetime])])
    view = written_by({"t": [Gauge]}, t={"a": {"value": "9.50", "last": {"note": "ok"}, "scans": [LATE]}})
    sql = (
        "SELECT value FROM t WHERE last ->> ? = 'OK' COLLATE NOCASE "
        "AND (SELECT MAX(value) FROM json_each(scans)) > ?"
    )

    assert rows_of(view, sql, ["note", EARLY]) == [("9.50",)]


@pytest.mark.parametrize(
    "condition",
    [
        "s.value = upper(t.key) COLLATE NOCASE AND s.value != 'early'",
        "t.last ->> 'at' = lower(?) COLLATE NOCASE",
        "json_extract(last, '$.at') = lower(?) COLLATE NOCASE",
        f"last ->> 'at' > {BETWEEN} AND t.key = upper(t.key) COLLATE NOCASE",
        f"iif(last ->> 'at' > {BETWEEN}, t.key, '') COLLATE NOCASE = upper(t.key)",
        "t.key COLLATE NOCASE IN (last ->> 'at', 'LATE')",
    ],
)
def test_the_own_collation_of_a_statement_holds_beside_a_nested_time(condition):
    """Bug: the collation of times replaced it, so that no row matched."""
    sql = f"SELECT t.key FROM t, json_each(tags) s WHERE {condition} AND last ->> 'at' > '2024'"
    assert rows_of(parcels(), sql, [LATE] if "?" in sql else []) == [("late",)]


@pytest.mark.parametrize(
    "condition",
    [
        "a ->> 1 = 'LATE' COLLATE NOCASE",
        "a ->> 1 COLLATE NOCASE = 'LATE'",
        "json_extract(a, '$[1]') = 'LATE' COLLATE NOCASE",
        "l ->> 'note' < '2024-01-15T10:00:00Z'",
    ],
)
def test_a_text_in_a_renamed_value_keeps_its_collation(condition):
    sql = f"SELECT k FROM (SELECT key k, last l, json_array(scans ->> 0, key) a FROM t) WHERE {condition}"
    assert rows_of(parcels(), sql) == [("late",)]


def test_a_collation_that_a_nested_time_would_replace_is_refused():
    sql = f"SELECT key FROM t WHERE CASE WHEN last ->> 'at' > {BETWEEN} THEN key END = 'LATE' COLLATE NOCASE"
    with pytest.raises(BadInput, match="COLLATE"):
        run_query(parcels(), sql)


@pytest.mark.parametrize("document", ["tags", "last, '$.note'", "json_array('2024-01-15')"])
def test_items_that_are_no_times_stay_texts_beside_a_nested_time(document):
    """Bug: they had the collation of times, in which a join also scanned for each key."""
    day = "2024-01-15"
    row = {"last": {"at": LATE, "note": day}, "tags": [day]}
    view = written_by({"t": [Parcel]}, t={"a": row}, days={day: {}, f"{day} 00:00": {}})
    sql = (
        f"SELECT d.key FROM t, json_each({document}) s JOIN days d ON d.key = s.value WHERE last ->> 'at' > ?"
    )

    assert rows_of(view, sql, [EARLY]) == [(day,)]


@pytest.mark.parametrize(
    "step",
    [
        "(SELECT value FROM json_each(steps) ORDER BY value ->> 'at' DESC LIMIT 1)",
        "CASE WHEN (last ->> 'at') > '2024' THEN steps -> 0 END",
    ],
)
def test_a_text_stays_one_in_a_value_that_a_nested_time_has_only_selected(step):
    day = "2024-01-15"
    row = {"last": {"at": LATE}, "steps": [{"at": LATE, "note": day}]}
    view = written_by({"t": [Parcel]}, t={"a": row}, days={day: {}, f"{day} 00:00": {}})
    sql = f"SELECT d.key FROM (SELECT {step} AS s FROM t) JOIN days d ON d.key = s ->> 'note'"

    assert rows_of(view, sql) == [(day,)]


def test_an_incomplete_statement_on_nested_times_is_refused():
    sql = "WITH c(value, n) AS (SELECT s.value ->> 0, last ->> ?1 FROM t, json_each(scans) s) SELECT * FROM c"
    for end in range(sql.index("SELECT *")):
        with pytest.raises(BadInput):
            run_query(parcels(), sql[:end], ["at"])
