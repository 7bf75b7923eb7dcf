"""A statement is refused if its result depends on whether a text is a number, and no model says which.

Bug: such statements returned wrong rows, at best with a warning. A total of "9.50" was above 100.
"""

import pytest

from neumann.errors import BadInput, TooLarge
from neumann.format.command import pack_value, row_key
from neumann.format.sort_keys import PLAIN
from neumann.storage.query import statement
from neumann.storage.query.lookup import IndexCopy
from neumann.storage.query.modeled import Modeled
from neumann.storage.store.view import View
from tests.support.query_state import index_of, rows_of, run_query, run_with

PRICES = ("9.50", "250.00", None, "1000.00")
IDS = ("70174", "9", None, "1")
MIXED = (1, "1", "2", 0)
FLOATS = (1.0, 2.5, None)


def posts_with(values):
    """Return a view whose table "posts" has these values in the field `a`, and the same reversed in `b`.

    The table "users" has the keys "0" to "2", each with its key as the text field "name".
    """
    pairs = zip(values, reversed(values), strict=True)
    rows = {
        row_key("posts", f"p{n}"): {"a": a, "b": b, "items": [{"a": a}]} for n, (a, b) in enumerate(pairs)
    }
    rows |= {row_key("users", str(n)): {"name": str(n)} for n in range(3)}
    return View({row: (pack_value(value), 1, 1) for row, value in rows.items()}, (), ())


@pytest.fixture
def runs(monkeypatch):
    """A list that gets an item for each run of a statement, apart from restarts."""
    made = []
    run = statement._run
    monkeypatch.setattr(statement, "_run", lambda *arguments: made.append(1) or run(*arguments))
    return made


@pytest.mark.parametrize("has_index", [False, True])
@pytest.mark.parametrize(
    ("values", "sql", "params"),
    [
        (PRICES, "SELECT key FROM posts WHERE a > 100", ()),
        (PRICES, "SELECT key FROM posts WHERE a = ?", [9.5]),
        (PRICES, "SELECT key FROM posts WHERE a > '100'", ()),
        (PRICES, "SELECT key FROM posts WHERE coalesce(a, 0) > 100", ()),
        (PRICES, "SELECT key FROM posts GROUP BY key HAVING max(a) > 100", ()),
        (PRICES, "SELECT max(a) FROM posts", ()),
        (PRICES, "SELECT a FROM posts ORDER BY 1", ()),
        (PRICES, "SELECT key, a FROM posts ORDER BY +2", ()),
        (PRICES, 'SELECT "A" AS "the price" FROM posts ORDER BY "the price"', ()),
        (PRICES, "SELECT * FROM posts ORDER BY 4", ()),
        (PRICES, "WITH p(k, r, t, x, y, z) AS (SELECT * FROM posts) SELECT k FROM p WHERE x > 100", ()),
        (PRICES, "SELECT key FROM posts WHERE a < 100 AND b > 0 AND b < 5000", ()),
        (PRICES, "SELECT key FROM posts WHERE items ->> '$[0].a' > 100", ()),
        (PRICES, "SELECT 1 FROM posts, json_each(items) i WHERE json_extract(i.value, '$.a') > 100", ()),
        (("2.5", "2.50"), "SELECT key FROM posts WHERE a = b", ()),
        (IDS, "SELECT 1 FROM posts WHERE a = 70174", ()),
        (IDS, "SELECT 1 FROM posts WHERE a NOT IN (-1, 9)", ()),
        (IDS, "SELECT 1 FROM (SELECT * FROM posts) WHERE a = :n", {"n": 9}),
        (IDS, "SELECT key FROM posts WHERE CASE a WHEN 9 THEN 'yes' END NOTNULL", ()),
        (IDS, "SELECT 1 FROM posts WHERE a BETWEEN '1' AND '10'", ()),
        (IDS, "SELECT key FROM posts ORDER BY a", ()),
        (IDS, "SELECT max(a) FROM posts", ()),
        (MIXED, "SELECT 1 FROM posts WHERE a = 1", ()),
        (MIXED, "SELECT 1 FROM posts WHERE a = '1'", ()),
        (MIXED, "SELECT 1 FROM posts JOIN users ON users.key = posts.a", ()),
        (MIXED, "SELECT count(*) FROM posts GROUP BY a", ()),
        (MIXED, "SELECT DISTINCT a FROM posts", ()),
        (MIXED, "SELECT key FROM users WHERE key IN (SELECT a FROM posts)", ()),
        (MIXED, "SELECT key FROM posts NATURAL JOIN (SELECT 1 AS a)", ()),
        ((1, "unknown"), "SELECT 1 FROM posts WHERE a = '1'", ()),
        (FLOATS, "SELECT 1 FROM posts WHERE a = '2.5'", ()),
        (FLOATS, "SELECT 1 FROM posts WHERE ?2 > a AND ?1", [1, "2"]),
        (FLOATS, "SELECT 1 FROM posts WHERE a IS NOT DISTINCT FROM lower(1)", ()),
        (FLOATS, "SELECT 1 FROM posts WHERE a NOT BETWEEN 0.1 AND '2'", ()),
        (FLOATS, "SELECT 1 FROM posts WHERE a NOT IN (SELECT key FROM users)", ()),
        (FLOATS, "SELECT 1 FROM posts p JOIN users u ON p.a = u.key", ()),
        (FLOATS, "SELECT 1 FROM posts p JOIN users u ON u.name = p.a", ()),
        (FLOATS, "SELECT 1 FROM posts JOIN (SELECT key AS a FROM users) USING (a)", ()),
    ],
)
def test_an_ambiguous_result_is_refused(values, sql, params, has_index):
    view = posts_with(values)
    indexes = [IndexCopy("posts", index_of(view, "posts", "a"), [])] if has_index else []

    with pytest.raises(BadInput, match="CAST"):
        run_with(view, sql, params, indexes=indexes)


@pytest.mark.parametrize(
    ("values", "sql", "params", "expected"),
    [
        (PRICES, "SELECT a FROM posts ORDER BY key LIMIT 1", (), [("9.50",)]),
        (PRICES, "SELECT key FROM posts WHERE CAST(a AS REAL) > 500", (), [("p3",)]),
        (PRICES, "SELECT max(CAST(a AS TEXT)), sum(a) FROM posts", (), [("9.50", 1259.5)]),
        (PRICES, "SELECT key FROM posts WHERE a LIKE '%.50' OR a * 2 < 5", (), [("p0",)]),
        (("1.1", "1.10"), "SELECT key FROM posts WHERE a = '1.10'", (), [("p1",)]),
        (IDS, "SELECT a FROM posts WHERE a IN (?, '9') ORDER BY key", ["1"], [("9",), ("1",)]),
        (IDS, "SELECT count(DISTINCT a) FROM posts LIMIT 5", (), [(3,)]),
        (IDS, "SELECT p.key FROM posts p JOIN users u ON u.name = p.a", (), [("p3",)]),
        (("10", "9", "9"), "SELECT a, count(*) FROM posts GROUP BY a ORDER BY 2", (), [("10", 1), ("9", 2)]),
        (MIXED, "SELECT count(*) FROM posts WHERE CAST(a AS NUMERIC) = 1", (), [(2,)]),
        (FLOATS, "SELECT a FROM posts WHERE a > 2 AND key > '1' ORDER BY a DESC", (), [(2.5,)]),
    ],
)
def test_a_plain_statement_runs_once(runs, values, sql, params, expected):
    assert rows_of(posts_with(values), sql, params) == expected
    assert len(runs) == 1


@pytest.mark.parametrize(
    ("values", "sql", "expected"),
    [
        (("10115", "80331"), "SELECT a FROM posts ORDER BY a DESC", [("80331",), ("10115",)]),
        (("1.1", "1.10"), "SELECT count(DISTINCT a) FROM posts", [(2,)]),
        (PRICES, "SELECT key FROM posts WHERE CAST(items ->> '$[0].a' AS REAL) < 100", [("p0",)]),
        (("5.5",), "SELECT a FROM posts ORDER BY a, random()", [("5.5",)]),
    ],
)
def test_a_result_that_holds_in_both_meanings_is_returned_as_stored(values, sql, expected):
    assert rows_of(posts_with(values), sql) == expected


def test_a_text_field_of_a_model_is_not_ambiguous():
    modeled = {"posts": {"a": Modeled(PLAIN)}}
    assert run_with(posts_with(PRICES), "SELECT max(a) FROM posts", modeled=modeled).rows == [("9.50",)]


def test_too_many_rows_in_the_second_run_are_another_result():
    with pytest.raises(BadInput, match="CAST") as refusal:
        run_query(posts_with(PRICES), "SELECT key FROM posts WHERE a < 500", rows_max=1)
    assert not isinstance(refusal.value, TooLarge)


@pytest.mark.parametrize(
    ("sql", "params"),
    [
        ("SELECT count(*) FROM users WHERE key >= 100", ()),
        ('SELECT count(*) FROM users u WHERE -1.5 < u."KEY"', ()),
        ("SELECT count(*) FROM users WHERE key BETWEEN 5 AND 20", ()),
        ("SELECT count(*) FROM users WHERE key NOT BETWEEN '5' AND 20", ()),
        ("SELECT key FROM users WHERE name = ? AND key > ? ORDER BY key", ["1", 50]),
        ("SELECT sum(:last >= key) FROM users", {"last": 50}),
        ("SELECT key AS id FROM users WHERE id < (10)", ()),
    ],
)
def test_a_key_is_not_compared_with_a_number_by_size(sql, params):
    with pytest.raises(BadInput, match=r"CAST\(key"):
        run_query(posts_with(IDS), sql, params)


@pytest.mark.parametrize(
    ("sql", "params", "expected"),
    [
        ("SELECT key FROM users WHERE key = 1 OR key <> 2 AND key IN (2, 10)", (), [("1",)]),
        ("SELECT key FROM users WHERE key > ? ORDER BY key LIMIT ?", ["1", 5], [("2",)]),
        (
            "SELECT key FROM users WHERE CAST(key AS NUMERIC) > 1 AND 1 * key > 1 AND 1 < key + 0",
            (),
            [("2",)],
        ),
        ("SELECT key FROM (SELECT CAST(key AS NUMERIC) AS key FROM users) WHERE key > 1", (), [(2,)]),
        ("SELECT u.key FROM users u, json_each('[5, 6]') i WHERE i.key > 0 AND u.key = 2", (), [("2",)]),
        ("SELECT key FROM json_each('[5, 6]') WHERE key > 0", (), [(1,)]),
    ],
)
def test_other_uses_of_a_key_stay(sql, params, expected):
    assert rows_of(posts_with(IDS), sql, params) == expected


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT CAST(key AS NUMERIC) AS key FROM users WHERE key > 1",
        "SELECT unixepoch(time) AS time FROM users WHERE time > 2000000000",
    ],
)
def test_an_alias_does_not_hide_the_column_that_where_compares(sql):
    """Bug: the alias ended the refusal, although WHERE still compared the column's text with the number."""
    with pytest.raises(BadInput, match="compared with a number"):
        rows_of(posts_with(IDS), sql)


def numbered(keys):
    """Return a view whose table "t" has these keys."""
    return View({row_key("t", str(key)): (pack_value({"n": 1}), 1, 1) for key in keys}, (), ())


@pytest.mark.parametrize(
    ("condition", "params"),
    [
        ("key > '50'", ()),
        ("key BETWEEN '5' AND '20' ORDER BY key", ()),
        (":last >= t.key", {"last": "50"}),
        ("(key) > 50", ()),
    ],
)
def test_keys_that_are_numbers_are_not_bounded_as_text(condition, params):
    """Bug: `key > '50'` silently missed the keys from 100 on."""
    for keys in (range(413), range(8000, 10_001)):
        with pytest.raises(BadInput, match=r"CAST\(key"):
            run_query(numbered(keys), f"SELECT key FROM t WHERE {condition}", params)


@pytest.mark.parametrize(
    ("keys", "condition", "expected"),
    [
        ((8, 9, 10), "CAST(key AS NUMERIC) > '9'", ["10"]),
        ((8, 9, 10), "key > CAST('8' AS TEXT)", ["9"]),
        ((8, 9, 10), "key > '10' ORDER BY t.key DESC LIMIT 1", ["9"]),
        ((8, 9, 10), "key > '' AND n = '1'", ["10", "8", "9"]),
        ((20231231, 20240115), "key >= '2024' AND key < '2025'", ["20240115"]),
        (("008", "010"), "key > '009'", ["010"]),
        ((1, 20, "3f"), "key > '2'", ["20", "3f"]),
    ],
)
def test_other_ranges_of_keys_stay(keys, condition, expected):
    assert rows_of(numbered(keys), f"SELECT key FROM t WHERE {condition}") == [(key,) for key in expected]


def test_a_range_of_keys_may_be_joined_with_keys_that_are_numbers():
    rows = {row_key("users", str(key)): {} for key in (9, 10)} | {row_key("orders", "2024-01"): {"user": 9}}
    view = View({row: (pack_value(value), 1, 1) for row, value in rows.items()}, (), ())
    sql = "SELECT u.key FROM orders o JOIN users u ON u.key = o.user WHERE {}.key >= '2024'"

    assert rows_of(view, sql.format("o")) == [("9",)]
    with pytest.raises(BadInput, match="users"):
        run_query(view, sql.format("u"))


def test_a_bound_of_keys_may_be_built_from_a_number():
    """Bug: the range of a prefix was refused if the prefix came from an integer."""
    sql = "SELECT key FROM t WHERE key >= ?1 || '/' AND '' || ?1 || 0 > key"
    assert rows_of(numbered(["7/a", "70/a"]), sql, [7]) == [("7/a",)]


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT max(key) FROM t",
        'SELECT n, MIN(DISTINCT t."key") FROM t GROUP BY n',
        "SELECT max(id) FROM (SELECT key AS id FROM t)",
        "WITH c AS (SELECT * FROM t) SELECT (SELECT max(key) FROM c) + 1",
    ],
)
def test_keys_that_are_numbers_have_no_extreme_as_text(sql):
    """Bug: the highest of the keys 1 to 120 was silently 99."""
    with pytest.raises(BadInput, match=r"CAST\(key"):
        run_query(numbered(range(1, 121)), sql)


@pytest.mark.parametrize(
    ("keys", "sql", "expected"),
    [
        ((9, 10), "SELECT max(CAST(key AS NUMERIC)) FROM t", 10),
        ((9, 10), "SELECT max(CAST(key AS TEXT)) FROM t", "9"),
        ((9, 10), "SELECT max(key) FROM (SELECT CAST(key AS INTEGER) AS key FROM t)", 10),
        ((9, 10), "SELECT max(i.key) FROM t, json_each('[5, 6]') i WHERE t.key != ''", 1),
        (("09", 10), "SELECT max(key) FROM t", "10"),
        ((9, 10, "x"), "SELECT max(key) FROM t", "x"),
    ],
)
def test_other_extremes_of_keys_stay(keys, sql, expected):
    assert rows_of(numbered(keys), sql) == [(expected,)]


def test_the_extreme_key_of_one_table_may_be_joined_with_keys_that_are_numbers():
    rows = {row_key("users", str(key)): {} for key in (9, 10)} | {row_key("orders", "o1"): {"user": 9}}
    view = View({row: (pack_value(value), 1, 1) for row, value in rows.items()}, (), ())
    sql = "SELECT max({}.key) FROM orders o JOIN users u ON u.key = o.user"

    assert rows_of(view, sql.format("o")) == [("o1",)]
    with pytest.raises(BadInput, match="users"):
        run_query(view, sql.format("u"))


NUMBERED = "SELECT CAST(key AS INTEGER) AS key FROM t"


@pytest.mark.parametrize(
    "sql",
    [
        f"{NUMBERED} WHERE key > 9 AND n IN (SELECT 1)",
        f"{NUMBERED} WHERE key > 9 UNION SELECT 0",
        f"SELECT * FROM ({NUMBERED} WHERE key > 9)",
        f"WITH c AS ({NUMBERED}) SELECT c.key FROM c JOIN t ON t.n = 1 WHERE t.key > 9",
        f"SELECT * FROM (SELECT key FROM t WHERE key IN ({NUMBERED})) WHERE key > 9",
        f"{NUMBERED} WHERE key > '9' AND n IN (SELECT 1)",
    ],
)
def test_an_alias_beside_another_select_does_not_hide_the_key(sql):
    """Bug: any second SELECT ended the refusal, and the statement silently missed the key 10."""
    with pytest.raises(BadInput, match=r"CAST\(key"):
        run_query(numbered([9, 10]), sql)


@pytest.mark.parametrize(
    "sql",
    [
        f"WITH c AS ({NUMBERED}), d AS (SELECT * FROM c) SELECT key FROM d WHERE key > 9",
        f"SELECT c.key FROM ({NUMBERED}) AS c JOIN t ON t.key = c.key WHERE c.key > 9",
        f"SELECT key FROM ({NUMBERED}) WHERE EXISTS (SELECT 1 WHERE key > 9)",
        f"WITH RECURSIVE c AS ({NUMBERED} WHERE key = 9 UNION SELECT key + 1 FROM c WHERE key < 10) "
        "SELECT max(key) FROM c",
    ],
)
def test_an_outer_select_compares_the_alias(sql):
    assert rows_of(numbered([9, 10]), sql) == [(10,)]


NAMES = ("ann", "1984", "300", None)


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("SELECT a FROM posts WHERE a IS NOT NULL ORDER BY a LIMIT 2", ["1984", "300"]),
        ("SELECT a FROM posts WHERE a > '2' ORDER BY a", ["300", "ann"]),
        ("SELECT min(a) FROM posts WHERE revision > 0", ["1984"]),
        ("SELECT a FROM posts WHERE key IN ('p1', 'p2') ORDER BY a", ["1984", "300"]),
        (
            "SELECT a FROM (SELECT a, count(*) AS n FROM posts GROUP BY a) WHERE n > 0 ORDER BY a",
            [None, *sorted(NAMES[:3])],
        ),
        ("SELECT p.a FROM posts p JOIN posts q ON p.a = q.b ORDER BY 1", ["1984", "300", "ann"]),
    ],
)
def test_whole_numbers_beside_words_are_texts(sql, expected):
    """Bug: a list of users was refused as soon as two of them had only digits in their names."""
    assert rows_of(posts_with(NAMES), sql) == [(name,) for name in expected]


@pytest.mark.parametrize(
    ("values", "sql"),
    [
        (NAMES, "SELECT key FROM posts WHERE a > 500"),
        (NAMES, "SELECT key FROM posts WHERE 300 IN (a, 'x')"),
        (NAMES, "SELECT key FROM posts WHERE coalesce(a, 0) > 500"),
        (NAMES, "SELECT key FROM posts WHERE a > 250 + 250"),
        (NAMES, "SELECT key FROM posts WHERE a BETWEEN '' AND 500 OR a = revision * 300"),
        (NAMES, "SELECT key FROM posts WHERE CASE a WHEN 300 THEN 'yes' END NOTNULL"),
        (NAMES, "SELECT key FROM posts GROUP BY key HAVING max(a) > 500"),
        (NAMES, "SELECT key FROM (SELECT key, a age FROM posts) WHERE age > 500"),
        (NAMES, "SELECT (SELECT min(a) FROM posts) < 500"),
        (("", "1984", "300"), "SELECT a FROM posts ORDER BY a"),
        (("n/a", "10.5", "9"), "SELECT a FROM posts ORDER BY a"),
    ],
)
def test_whole_numbers_beside_words_may_still_be_numbers(values, sql):
    with pytest.raises(BadInput, match="CAST"):
        run_query(posts_with(values), sql)
