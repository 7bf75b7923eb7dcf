"""The warnings for SQL statements whose result is probably not what their author expects.

Tables have no schema, so a field can mix numbers and texts, and SQLite does not take 1 and '1' for equal
there. Keys and Decimals are stored as text, and so sort as text. A row that lacks a field reads as NULL, even
if a typed table has a default for it. A statement gets a warning if it may depend on such a difference.
"""

import apsw
import pytest

from neumann.format.command import pack_value, row_key
from neumann.format.find import plain_field
from neumann.storage.query.defaults import treats_null_as
from neumann.storage.query.lookup import IndexCopy
from neumann.storage.query.statement import warnings_of
from neumann.storage.query.warnings import of_decimals
from neumann.storage.store.view import View
from tests.support.query_state import index_of, run_with


@pytest.fixture(params=["scan", "index"])
def warnings_for(request):
    """A function that runs a statement and returns its warnings, once without and once with indexes.

    Its first argument has the rows of the table "posts". The table "users" has the keys "0" to "2", each with
    its key as the text field "name".
    """

    def run(posts, sql, params=(), **options):
        rows = {row_key("posts", f"{n:03}"): post for n, post in enumerate(posts)}
        rows |= {row_key("users", str(n)): {"name": str(n)} for n in range(3)}
        view = View({row: (pack_value(value), 1, 1) for row, value in rows.items()}, (), ())

        fields = ["author", plain_field("state").with_default("open")] if request.param == "index" else []
        indexes = [IndexCopy("posts", index_of(view, "posts", field), []) for field in fields]
        return warnings_of(run_with(view, sql, params, indexes=indexes, **options))

    return run


def posts_by(*authors):
    """Return one post for each of these values of the field "author"."""
    return [{"author": author, "title": "t"} for author in authors]


@pytest.mark.parametrize(
    "authors",
    [
        pytest.param((4711, "4712"), id="integer first"),
        pytest.param(("4712", 4711), id="text first"),
        pytest.param((None, 0.5, "4712", 4711), id="with NULL and a float"),
    ],
)
def test_integers_and_texts(warnings_for, authors):
    # Each of these compares, groups or sorts by the mixed field.
    for sql in (
        "SELECT 1 FROM posts JOIN users ON users.key = posts.author",
        "SELECT 1 FROM posts WHERE author = 1",
        "SELECT count(*) FROM posts GROUP BY author",
        "SELECT * FROM posts ORDER BY 4",
        "SELECT DISTINCT author FROM posts",
        "SELECT max(author) FROM posts",
        "SELECT author FROM posts ORDER BY author",
        "SELECT author AS a FROM posts WHERE a = 1",
        "SELECT 1 FROM users WHERE key IN (SELECT author FROM posts)",
        "SELECT * FROM posts NATURAL JOIN (SELECT 1 AS author)",
        "SELECT 1 FROM (SELECT * FROM posts) p WHERE p.author = 1",
    ):
        [warning] = warnings_for(posts_by(*authors), sql)
        for word in ("posts", "author", "CAST"):
            assert word in warning
        assert "471" not in warning, "a warning must not contain stored values"

    # Only showing the field, or converting it first, needs no warning.
    for shown in ("title", "*", "key, posts.author", "count(author), typeof(author)", "author IS NOT NULL"):
        assert not warnings_for(posts_by(*authors), f"SELECT {shown} FROM posts ORDER BY key LIMIT 9"), shown
    assert not warnings_for(posts_by(*authors), 'SELECT 1 FROM posts p WHERE CAST(p."author" AS NUMERIC) = 1')


@pytest.mark.parametrize(
    ("clauses", "params", "expected_warnings"),
    [
        ("WHERE author = '1'", (), 1),
        ("WHERE '1' <= (p.AUTHOR)", (), 1),
        ("WHERE author IS NOT DISTINCT FROM lower(1)", (), 1),
        ("WHERE title = ? AND author != ?", ("t", "1"), 1),
        ("WHERE title = ? AND author != ?", ("t", 1), 0),
        ("WHERE ?2 > author AND ?1", (1, "1"), 1),
        ("WHERE author IN (5, :a)", {"a": "1"}, 1),
        ("WHERE author NOT BETWEEN 0.1 AND '9'", (), 1),
        ("WHERE author BETWEEN 0 AND 9 AND 't' = title", (), 0),
        ("WHERE author NOT IN (SELECT key FROM users)", (), 1),
        ("WHERE key IN (SELECT DISTINCT author FROM posts)", (), 1),
        ("WHERE CASE author WHEN '1' THEN 1 END", (), 1),
        ("JOIN users u ON u.key = p.author", (), 1),
        ("JOIN users u ON u.name = p.author", (), 1),
        ("JOIN (SELECT key AS k FROM users) ON k = author", (), 1),
        ("JOIN (SELECT key AS author FROM users) USING (author)", (), 1),
        ("JOIN users u ON u.key = CAST(author AS NUMERIC)", (), 0),
        ("WHERE author > '1' + 0 OR '$' || author = '$1'", (), 0),
        ("WHERE typeof(author) = 'real'", (), 0),
        ("WHERE author = 1 ORDER BY author, key", (), 0),
    ],
)
def test_integers_and_floats_beside_text(warnings_for, clauses, params, expected_warnings):
    """A field with floats gets a warning if it is compared with text. A field of only integers never does."""
    sql = f"SELECT p.author FROM posts p {clauses}"
    assert len(warnings_for(posts_by(1, 2.5), sql, params)) == expected_warnings
    assert len(warnings_for(posts_by(2.5, 1), sql, params)) == expected_warnings
    assert len(warnings_for(posts_by(1.5, None, 2.5), sql, params)) == expected_warnings
    assert not warnings_for(posts_by(1, None, 2), sql, params)


@pytest.mark.parametrize(
    ("sql", "params", "expected_warnings"),
    [
        # The text field is compared with a number.
        ("SELECT 1 FROM posts WHERE author = 70174", (), 1),
        ('SELECT 1 FROM posts p WHERE (-1.5 < p."AUTHOR" OR 0)', (), 1),
        ("SELECT 1 FROM posts WHERE author > .5", (), 1),
        ("SELECT 1 FROM posts WHERE author NOT IN (-1, '2')", (), 1),
        ("SELECT 1 FROM posts WHERE author BETWEEN '1' AND 20", (), 1),
        ("SELECT 1 FROM (SELECT * FROM posts) WHERE author = 5", (), 1),
        ("SELECT sum(author <> :a) FROM posts", {"a": 0.5}, 1),
        ("SELECT key FROM posts WHERE author = ? LIMIT ?", (70174, 1), 1),
        # It is compared with text, or converted first.
        ("SELECT key FROM posts WHERE author = ? LIMIT ?", ("70174", 1), 0),
        ("SELECT 1 FROM posts WHERE author = 701 || 74 OR author + 0 = 5 OR length(author) = 5", (), 0),
        ("SELECT 1 FROM posts WHERE (author, revision) = ('9', 1)", (), 0),
        ("SELECT author ->> 0 FROM posts WHERE CAST(author AS NUMERIC) = 70174", (), 0),
        # The name stands for a computed column.
        ("SELECT 1 FROM (SELECT count(author) AS author FROM posts) WHERE author > 1", (), 0),
        ("SELECT 1 FROM (SELECT author + 0 author FROM posts) WHERE author > 1", (), 0),
        ("WITH c(author) AS (SELECT length(author) FROM posts) SELECT 1 FROM c WHERE author > 1", (), 0),
    ],
)
def test_text_beside_a_number(warnings_for, sql, params, expected_warnings):
    """A field of texts gets a warning if it is compared with a number. A field of integers does not."""
    reported = warnings_for(posts_by("70174", None, "9"), sql, params)
    assert len(reported) == expected_warnings
    assert all('CAST("author"' in warning for warning in reported)

    assert not warnings_for(posts_by(70174, None, 9), sql, params)


@pytest.mark.parametrize(
    ("sql", "expected_warnings"),
    [
        ("SELECT u.name FROM users u, posts p WHERE p.name = 1", 0),
        ("SELECT p.name FROM users u, posts p WHERE u.name = 1", 1),
        ("SELECT name FROM users WHERE EXISTS (SELECT 1 FROM posts WHERE name = 1)", 0),
        ("SELECT name FROM users UNION SELECT name FROM posts WHERE name = 1", 0),
        ("SELECT name FROM posts UNION SELECT name FROM users WHERE name = 1", 1),
    ],
)
def test_a_numeric_field_of_the_same_name_in_another_table(warnings_for, sql, expected_warnings):
    """The field is a number in posts and a text in users. Only comparing the text with 1 is suspect."""
    assert len(warnings_for([{"name": 1}], sql)) == expected_warnings


def key_warnings(keys, sql, params=()):
    """Return the warnings of a statement over a table "t" with these keys, and "other" with the key "a"."""
    rows = [row_key("other", "a"), *(row_key("t", str(key)) for key in keys)]
    view = View(dict.fromkeys(rows, (pack_value({"n": [1]}), 1, 1)), (), ())
    return warnings_of(run_with(view, sql, params))


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT max(key) FROM t",
        "SELECT MIN(t.key) + 1 FROM t",
        "SELECT count(*) FROM t WHERE key >= 100",
        "SELECT count(*) FROM t WHERE key BETWEEN 5 AND 20",
    ],
)
def test_the_order_of_keys_that_are_numbers(sql):
    # These numbers differ in length or sign, so their order as text can be wrong.
    for keys in (range(413), range(8000, 10_001), (-5, 3)):
        [warning] = key_warnings(keys, sql)
        assert "CAST(key" in warning

    # These keys have the same length, or are not all numbers.
    for keys in (range(100, 413), ("007", "412"), ("1", "20", "3f", "9"), ("a", "bb")):
        assert not key_warnings(keys, sql)


@pytest.mark.parametrize(
    ("clauses", "params"),
    [
        ("key > '50'", ()),
        ("key BETWEEN '10' AND '20' ORDER BY key", ()),
        ("key > ?", ("50",)),
        (":last >= key", {"last": "50"}),
        ("key > ? ORDER BY key LIMIT 5", (50,)),
    ],
)
def test_a_text_or_a_parameter_as_the_bound_of_keys(clauses, params):
    sql = f"SELECT key FROM t WHERE {clauses}"

    assert len(key_warnings(range(413), sql, params)) == 1
    assert not key_warnings(range(100, 999), sql, params)
    assert not key_warnings([f"{number}a" for number in range(413)], sql, params)


def test_a_scan_finds_a_shorter_key_in_the_middle():
    """The key "25" sorts far from both ends of the table, where the first look at the keys misses it."""
    assert key_warnings([*range(100, 413), 25], "SELECT count(*) FROM t WHERE key > 100")


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT key FROM t WHERE key = 7 OR key <> 8 OR key IN (9, 10)",
        "SELECT key FROM t WHERE key > '10' ORDER BY key LIMIT 5",
        "SELECT max(CAST(key AS NUMERIC)), min(key + 0) FROM t",
        "SELECT max(key) FROM (SELECT CAST(key AS NUMERIC) AS key FROM t)",
        "SELECT t.key FROM t, json_each(n) item WHERE item.key > 0",
        "SELECT key, (SELECT max(key) FROM other) FROM t",
        "SELECT max(key) FROM other UNION ALL SELECT key FROM t",
        "SELECT key FROM t WHERE key < '5' ORDER BY t.key DESC LIMIT 5",
    ],
)
def test_correct_uses_of_keys_that_are_numbers(sql):
    assert not key_warnings(range(20), sql)


def test_a_text_field_of_the_same_name_in_another_table(warnings_for):
    sql = "SELECT p.name FROM posts p JOIN users AS u WHERE u.name = "
    assert not warnings_for([{"name": 1.5}], sql + "'1'")
    assert warnings_for([{"name": 1.5}], sql + "p.name")


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT * FROM orders",
        "SELECT key FROM orders WHERE total > 100",
        'SELECT key FROM orders o WHERE 100 <= (o."TOTAL")',
        "SELECT key FROM orders WHERE total IN ('9.5', 250)",
        "SELECT key FROM orders WHERE 100 BETWEEN 0 AND total",
        "SELECT key FROM orders WHERE coalesce(total, 0) > 100",
        "SELECT key FROM orders WHERE total IS NOT NULL ORDER BY total IS NULL, key",
        "SELECT key FROM orders WHERE total * 1 > 100 -- ORDER BY total",
        "SELECT key FROM orders WHERE CAST(total AS REAL) > 100",
        "SELECT max(total) FROM orders",
        "SELECT max(CASE WHEN key THEN total END) FROM orders",
        "SELECT max(CAST(total AS REAL)), sum(total), 'max(total)' FROM orders",
        "SELECT key FROM orders ORDER BY key > 0, total DESC",
        "SELECT key, total FROM orders ORDER BY 2",
        "SELECT key, total FROM orders ORDER BY 1 LIMIT 1, 2",
        "SELECT total t FROM orders ORDER BY t",
        "SELECT key, rank() OVER (ORDER BY total) FROM orders",
        "SELECT sum(total) AS total FROM orders GROUP BY key ORDER BY total",
        "SELECT sum(total) AS total FROM orders GROUP BY key HAVING total > 100",
        "SELECT max(total) FROM (SELECT CAST(total AS REAL) AS total FROM orders)",
        "WITH c AS (SELECT total AS t FROM orders) SELECT min(c.t) FROM c",
        "SELECT o.total FROM orders o JOIN stock s ON s.total > 1",
        "SELECT o.total FROM stock s JOIN orders o ON o.total > s.total",
    ],
)
def test_a_decimal_gets_a_warning_if_and_only_if_numbers_give_another_result(sql):
    """SQLite is the reference: it runs the statement with the totals as text, and again as numbers."""

    def result(column_type):
        sqlite = apsw.Connection(":memory:")
        sqlite.execute(
            f"CREATE TABLE orders(key, total {column_type}); CREATE TABLE stock AS SELECT 100 AS total"
        )
        sqlite.execute("INSERT INTO orders VALUES (1, '9.50'), (2, '250'), (3, '1000')")
        return [[float(cell) for cell in row[:2]] for row in sqlite.execute(sql)]

    depends_on_type = result("") != result("REAL")
    assert any(of_decimals(sql, "orders", ["total"])) == depends_on_type


@pytest.mark.parametrize(
    ("condition", "defaults"),
    [
        ("c IS NULL OR NOT c", (False, True)),
        ('key AND (NOT t."C" OR t.c IS NULL) ORDER BY key', (False, True)),
        ("c IS NULL OR c = 1", (False, True, 1, 12)),
        ("c IS NULL OR c = 12", (1, 12)),
        ("c = 'it''s' OR c IS NULL", ("it's", "other")),
        ("c IS NULL OR c IS FALSE", (False, True)),
        ("c IS TRUE OR c IS NULL", (False, True)),
        ("c IS NOT TRUE", (False, True)),
        ("c", (False, True)),
        ("key > 0 AND NOT c", (False, True)),
        ("c = 0 AND key", (False, True)),
        ("NOT (key AND c AND key)", (False,)),
        ("key = 0 AND c IS NULL OR NOT c", (False,)),
        ("c IS NULL OR NOT c AND key = 0", (False,)),
        ("(c IS NULL OR NOT c) AND c < 5", (False,)),
        ("c IS NULL", (False, True)),
    ],
)
def test_a_condition_handles_a_default_if_and_only_if_null_gives_the_same_result(condition, defaults):
    """SQLite is the reference: it evaluates the condition with NULL in `c`, and with the default."""
    sql = f"SELECT key FROM t WHERE {condition}"
    sqlite = apsw.Connection(":memory:")

    def result(value):
        return list(sqlite.execute(f"WITH t(key, c) AS (VALUES (1, ?)) {sql}", [value]))

    for default in defaults:
        assert treats_null_as(sql, "c", default) == (result(None) == result(default)), default


@pytest.mark.parametrize(
    "row_without_state",
    [
        pytest.param({}, id="empty row"),
        pytest.param(
            {"note": "state", "address": {"state": "NY"}}, id="the name occurs elsewhere in the row"
        ),
    ],
)
@pytest.mark.parametrize(
    ("sql", "expected_warnings"),
    [
        ("SELECT state FROM posts", 1),
        ("SELECT * FROM posts", 1),
        ("SELECT 1 FROM posts WHERE state = 'open'", 1),
        ("SELECT 1 FROM posts WHERE state IN ('closed', 'gone')", 1),
        ("SELECT 1 FROM posts NATURAL JOIN (SELECT 'open' AS state)", 1),
        ("SELECT 1 FROM users LEFT JOIN posts ON state = name", 1),
        ("SELECT state FROM posts WHERE key = '002'", 0),
        ("SELECT key FROM posts", 0),
        ("SELECT 1 FROM posts WHERE COALESCE(state, 'open') = 'open'", 0),
    ],
)
def test_a_lacking_field_with_a_default(warnings_for, row_without_state, sql, expected_warnings):
    """A statement gets a warning if a scanned row lacks a field with a default, unless it handles NULL."""
    posts = [{"state": "closed"}, row_without_state, {"state": "open"}]
    defaults = {"posts": ["state"]}
    assert len(warnings_for(posts, sql, defaults=defaults)) == expected_warnings

    # There is no warning without a default, nor for a stored null.
    assert not warnings_for(posts, sql)
    posts[1] = {"state": None}
    assert not warnings_for(posts, sql, defaults=defaults)
