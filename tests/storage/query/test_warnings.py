"""The warnings about mixed types, and about defaults that SQL does not see."""

import pytest

from neumann.format.command import pack_value, row_key
from neumann.format.find import plain_field
from neumann.storage.query.lookup import IndexCopy
from neumann.storage.query.statement import warnings_of
from neumann.storage.store.view import View
from tests.support.query_state import index_of, run_with


@pytest.fixture(params=["scan", "index"])
def warnings(request):
    def run(posts, sql, params=(), **options):
        rows = {row_key("posts", f"{n:03}"): post for n, post in enumerate(posts)}
        rows |= {row_key("users", str(n)): {"name": str(n)} for n in range(3)}
        view = View({row: (pack_value(value), 1, 1) for row, value in rows.items()}, (), ())
        fields = ["author", plain_field("state").with_default("open")] if request.param == "index" else []
        indexes = [IndexCopy("posts", index_of(view, "posts", field), []) for field in fields]
        return warnings_of(run_with(view, sql, params, indexes=indexes, **options))

    return run


def by(*authors):
    return [{"author": author, "title": "t"} for author in authors]


@pytest.mark.parametrize("authors", [(4711, "4712"), ("4712", 4711), (None, 0.5, "4712", 4711)])
def test_integers_and_texts(warnings, authors):
    for sql in (
        "SELECT 1 FROM posts JOIN users ON users.key = posts.author",
        "SELECT 1 FROM posts WHERE author = 1",
        "SELECT count(*) FROM posts GROUP BY author",
        "SELECT * FROM posts",
    ):
        [warning] = warnings(by(*authors), sql)
        assert all(word in warning for word in ("posts", "author", "CAST")) and "471" not in warning
    assert not warnings(by(*authors), "SELECT title FROM posts")
    assert not warnings(by(*authors), 'SELECT 1 FROM posts p WHERE CAST(p."author" AS NUMERIC) = 1')


@pytest.mark.parametrize(
    ("rest", "params", "count"),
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
def test_integers_and_floats_beside_text(warnings, rest, params, count):
    sql = f"SELECT p.author FROM posts p {rest}"
    assert len(warnings(by(1, 2.5), sql, params)) == len(warnings(by(2.5, 1), sql, params)) == count
    assert not warnings(by(1, None, 2), sql, params)


@pytest.mark.parametrize("old", [{}, {"note": "state", "address": {"state": "NY"}}])
@pytest.mark.parametrize(
    ("sql", "count"),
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
def test_a_lacking_field_with_a_default(warnings, old, sql, count):
    posts, defaults = [{"state": "closed"}, old, {"state": "open"}], {"posts": ["state"]}
    assert len(warnings(posts, sql, defaults=defaults)) == count
    assert not warnings(posts, sql)
    posts[1] = {"state": None}
    assert not warnings(posts, sql, defaults=defaults)
