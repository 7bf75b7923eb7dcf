"""An empty table that the reader has opened without a model has the fields that a statement asks of it.

test_empty_differential.py compares random statements with SQLite. These are the cases that the manual names.
"""

from dataclasses import make_dataclass
from decimal import Decimal

import pytest

from neumann.errors import BadInput
from neumann.storage.query.modeled import Modeled
from tests.storage.query.counting import Counting
from tests.storage.query.written import written_by
from tests.support.query_state import run_with

ORDERS = {"1": {"user": "ann", "amount": 5}, "2": {"user": "bob", "amount": 7}}
OPENED = ["orders", "bans", "refunds"]
WITH_BANS = "FROM orders o LEFT JOIN bans b ON b.user = o.user"


def rows_of(sql, view=None, **options):
    return run_with(view or written_by({}, orders=ORDERS), sql, opened=OPENED, **options).rows


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("SELECT count(*), max(why) FROM BANS", [(0, None)]),
        ("SELECT why, count(*) n FROM bans WHERE user = 'bob' GROUP BY why HAVING n > 1", []),
        ("SELECT sum(amount) FROM Orders WHERE user NOT IN (SELECT user FROM bans)", [(12,)]),
        ("SELECT count(*) FROM orders WHERE NOT EXISTS (SELECT * FROM bans WHERE who = user)", [(2,)]),
        ("SELECT (SELECT sum(amount) FROM refunds) FROM orders", [(None,), (None,)]),
        (f"SELECT amount, why, true {WITH_BANS}", [(5, None, 1), (7, None, 1)]),
        (f"SELECT coalesce(why, 'none') AS why {WITH_BANS} GROUP BY why", [("none",)]),
        (f"SELECT amount + 1 AS n {WITH_BANS} ORDER BY n DESC", [(8,), (6,)]),
        ("SELECT user, why FROM orders LEFT JOIN bans USING (user)", [("ann", None), ("bob", None)]),
        ("SELECT user, why FROM orders NATURAL LEFT JOIN bans", [("ann", None), ("bob", None)]),
        ("WITH a AS (SELECT why FROM b), b AS (SELECT * FROM bans) SELECT count(why) FROM a", [(0,)]),
        ("WITH bans(why) AS (VALUES (1)) SELECT why FROM bans", [(1,)]),
        ("SELECT count(*) FROM refunds, json_each(parts) WHERE value > 1", [(0,)]),
        ("SELECT count(*) end FROM refunds ORDER BY end", [(0,)]),
    ],
)
def test_a_statement_is_answered(sql, expected):
    assert rows_of(sql) == expected


def test_a_star_shows_the_fields_that_the_statement_names():
    result = run_with(written_by({}), "SELECT * FROM bans WHERE Why > 1 OR x'00'", opened=OPENED)

    assert result.columns == ["key", "revision", "time", "Why"]


@pytest.mark.parametrize(
    ("refused", "advice", "corrected", "expected"),
    [
        pytest.param(
            "SELECT (SELECT amount - total(part) FROM refunds) FROM orders",
            "refunds.amount",
            "SELECT (SELECT orders.amount - total(part) FROM refunds) FROM orders",
            [(5,), (7,)],
            id="an outer column beside an aggregate",
        ),
        pytest.param(
            f"SELECT amount * 2 AS twice {WITH_BANS} WHERE twice > 10",
            "b.twice",
            f"SELECT amount * 2 AS twice {WITH_BANS} WHERE amount * 2 > 10",
            [(14,)],
            id="an alias",
        ),
        pytest.param(
            "SELECT count(*) end FROM refunds HAVING end = 0",
            "refunds.end",
            "SELECT count(*) end FROM refunds HAVING count(*) = 0",
            [(0,)],
            id="an alias that is a keyword too",
        ),
        pytest.param(
            f"SELECT * {WITH_BANS}", "b.FIELD", f"SELECT b.why {WITH_BANS}", [(None,), (None,)], id="a star"
        ),
    ],
)
def test_a_result_that_depends_on_unknown_fields_is_refused(refused, advice, corrected, expected):
    with pytest.raises(BadInput) as caught:
        rows_of(refused)

    assert advice in caught.value.remedy
    assert rows_of(corrected) == expected


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT count(*) FROM bnas",
        "SELECT amuont FROM orders",
        f"SELECT o.amuont {WITH_BANS}",
        "SELECT amuont FROM orders WHERE user NOT IN (SELECT user FROM bans)",
    ],
)
def test_a_misspelled_name_is_refused(sql):
    with pytest.raises(BadInput):
        rows_of(sql)


def test_a_field_that_only_the_model_of_another_table_has_stays_with_that_table():
    model = {"models": {"carts": ["state"]}, "modeled": {"carts": {"state": Modeled(default="new")}}}
    view = written_by({}, carts={"1": {"size": 1}})

    assert rows_of("SELECT state FROM carts LEFT JOIN bans ON why", view, **model) == [("new",)]


def test_a_recorded_model_is_extended():
    view = written_by({"refunds": [make_dataclass("Refund", [("total", Decimal)])]})

    result = run_with(view, "SELECT * FROM refunds WHERE why", opened=OPENED)

    assert result.columns == ["key", "revision", "time", "total", "why"]


def test_a_table_with_rows_in_another_case_does_not_stand_in_for_the_empty_one():
    view = written_by({}, Bans={"1": {"why": "spam"}})

    assert rows_of("SELECT count(why) FROM bans", view) == [(0,)]
    assert rows_of("SELECT count(why) FROM Bans", view) == [(1,)]


def test_an_empty_subquery_does_not_scan_the_outer_table():
    view = Counting(written_by({}, orders={str(n): {"user": "ann"} for n in range(3000)}))

    sql = "SELECT key FROM orders WHERE key = '7' AND user NOT IN (SELECT banned FROM bans)"
    assert rows_of(sql, view) == [("7",)]
    assert view.rows == 0
