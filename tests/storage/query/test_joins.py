"""What a SQL join costs, in rows read from the store and in values decoded, and how it compares types.

`State` builds a real store, and `rows_of` runs a statement on a view of it. `Counting` wraps a view: its
`rows` counts the rows that scans have read, and its `points` the lookups of a single key.
"""

import resource

import pytest

from neumann.errors import BadInput
from neumann.format.sort_keys import PLAIN
from neumann.storage.query import columns
from neumann.storage.query.modeled import Modeled
from neumann.storage.query.virtual import Cursor
from tests.storage.query.counting import Counting
from tests.support.query_state import State, rows_of, run_query, run_with

ROWS = 600
# Five passes over both tables of a join. A nested loop would need ROWS * ROWS.
LINEAR_COST_MAX = 5 * 2 * ROWS


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    """A view of users, orders and items with ROWS rows each. Order n belongs to user n and item n."""
    state = State()
    for n in range(ROWS):
        state.put("users", f"{n}", {"id": n, "mail": f"U{n}@x", "kind": "a"})
        state.put("orders", f"o{n}", {"id": n, "user": f"{n}", "mail": f"u{n}@x", "state": "Open", "item": n})
        state.put("items", f"i{n}", {"item": n, "kind": "a"})
    return state.view(tmp_path_factory.mktemp("shop"))


@pytest.fixture
def decoded(monkeypatch):
    """A list that gets each stored value that a statement decodes."""
    values = []
    real_unpack = columns.unpack_value

    def recording_unpack(packed):
        values.append(packed)
        return real_unpack(packed)

    monkeypatch.setattr(columns, "unpack_value", recording_unpack)
    return values


@pytest.mark.parametrize(
    "tables",
    [
        # Each kind of join.
        "orders o JOIN users u ON u.id = o.id",
        "orders o LEFT JOIN users u ON u.id IS o.id",
        "orders o RIGHT JOIN users u ON u.id = o.id",
        "orders o FULL JOIN users u ON u.id = o.id",
        "orders o JOIN users u USING (id)",
        "orders o NATURAL JOIN (SELECT id FROM users)",
        "orders o, users u WHERE u.kind = :kind AND o.state = 'Open' AND u.id = o.id",
        # Conditions with expressions, collations and further terms.
        "orders o LEFT JOIN users u ON u.key = o.id + 0",
        "orders o LEFT JOIN users u ON u.key = o.user COLLATE NOCASE",
        "orders o LEFT JOIN users u ON u.mail = o.mail COLLATE NOCASE",
        "orders o LEFT JOIN users u ON u.revision = o.revision - 1",
        "orders o JOIN users u ON lower(u.mail) = o.mail",
        "(WITH u AS MATERIALIZED (SELECT lower(mail) m FROM users)"
        " SELECT 1 FROM orders JOIN u ON m = lower(mail))",
        "orders o JOIN users u ON u.id = o.id AND u.key < o.key",
        "orders o JOIN users u ON u.id = o.id WHERE o.key >= 'o' AND o.key < 'o' || x'ff'",
        "orders o JOIN users u ON u.id = o.id OR u.mail = o.mail",
        # Correlated subqueries.
        "orders o WHERE EXISTS (SELECT 1 FROM users u WHERE u.id = o.id)",
        "orders o WHERE (SELECT COUNT(*) FROM users u WHERE u.id = o.id) = 1",
        # Three tables, and filters with IN.
        "users u, items i, orders o WHERE u.kind = :kind AND i.kind = :kind"
        " AND o.id = u.id AND o.item = i.item",
        "orders o LEFT JOIN users u ON u.key = o.user WHERE lower(o.state) IN ('open', 'new') AND u.id >= 0",
        "orders o JOIN users u ON u.id = o.id WHERE (o.state, u.kind) IN (VALUES ('Open', 'a'), ('b', 'c'))",
    ],
)
def test_an_equality_join_is_linear(shop, tables, decoded):
    view = Counting(shop)

    assert rows_of(view, f"SELECT COUNT(*) FROM {tables}", {"kind": "a"}) == [(ROWS,)]
    assert view.rows + view.points <= LINEAR_COST_MAX
    assert len(decoded) <= LINEAR_COST_MAX


LISTED = 60
KEY_LISTS = {
    name: ", ".join(f"'{prefix}{n}'" for n in range(LISTED))
    for name, prefix in {"users": "", "orders": "o", "items": "i"}.items()
}


@pytest.mark.parametrize(
    "tables",
    [
        # The join looks a row up by its key.
        "users u JOIN orders o ON u.key = o.user WHERE o.key IN ({orders}) AND u.key IN ({users})",
        "orders o JOIN users u ON u.key = o.user WHERE o.key IN ({orders}) AND u.key IN ({users})",
        "orders o LEFT JOIN users u ON u.key = o.user AND u.key IN ({users}) WHERE o.key IN ({orders})",
        # It compares the key with a number, which cannot be looked up.
        "orders o JOIN users u ON u.key = o.id WHERE o.key IN ({orders}) AND u.key IN ({users})",
        "orders o LEFT JOIN users u ON u.key = o.id AND u.key IN ({users}) WHERE o.key IN ({orders})",
        # The join compares a field of the listed rows.
        "users u LEFT JOIN orders o ON o.user = u.key AND o.key IN ({orders}) WHERE u.key IN ({users})",
        "users u JOIN orders o ON o.id = u.id WHERE o.key IN ({orders}) AND u.key IN ({users})",
        "users u WHERE u.key IN ({users})"
        " AND EXISTS (SELECT 1 FROM orders o WHERE o.user = u.key AND o.key IN ({orders}))",
        "users u WHERE u.key IN ({users})"
        " AND (SELECT COUNT(*) FROM orders o WHERE o.id = u.id AND o.key IN ({orders})) = 1",
    ],
)
def test_a_join_reads_only_the_listed_keys_and_each_only_a_few_times(shop, tables):
    """Bug: the inner table read its whole list again for each outer row."""
    view = Counting(shop)

    assert rows_of(view, f"SELECT COUNT(*) FROM {tables.format_map(KEY_LISTS)}") == [(LISTED,)]
    assert view.points <= 5 * LISTED
    assert view.rows < ROWS


def test_a_subquery_that_ends_at_its_first_key_is_not_given_the_whole_list(shop, monkeypatch):
    """Bug: each outer row copied and sorted the list."""
    passed = []
    real_filter = Cursor.Filter

    def recording_filter(cursor, reverse, plan, arguments):
        for argument in arguments:
            passed.extend(argument if isinstance(argument, set) else [argument])
        real_filter(cursor, reverse, plan, arguments)

    monkeypatch.setattr(Cursor, "Filter", recording_filter)
    first = f"SELECT o.id FROM orders o WHERE o.key IN ({KEY_LISTS['orders']}) AND o.id <= u.id LIMIT 1"

    assert rows_of(shop, f"SELECT COUNT(({first})) FROM users u") == [(ROWS,)]
    assert ROWS <= len(passed) <= LINEAR_COST_MAX


def test_a_join_does_not_pair_the_keys_of_two_lists(shop):
    """Bug: the table between two lists was searched for each pair of their keys."""
    view = Counting(shop)
    sql = (
        "SELECT COUNT(*) FROM users u, items i, orders o WHERE o.user = u.key AND i.key = 'i' || o.item"
        " AND u.key IN ({users}) AND i.key IN ({items})"
    )

    assert rows_of(view, sql.format_map(KEY_LISTS)) == [(LISTED,)]
    assert view.points <= 5 * LISTED


@pytest.mark.parametrize(
    "where",
    [
        "lower(o.state) IN ('open')",
        "(o.state, 1) IN (SELECT 'Open', 1)",
        "o.state IN (SELECT 'open' COLLATE NOCASE)",
    ],
)
def test_another_in_leaves_lookups_alone(shop, where):
    """A second IN in the statement does not turn the lookups of two orders and two users into scans."""
    view = Counting(shop)
    sql = f"SELECT u.key FROM orders o JOIN users u ON u.key = o.user WHERE o.key IN ('o1', 'o2') AND {where}"

    assert rows_of(view, sql) == [("1",), ("2",)]
    assert view.points == 4
    assert view.rows < ROWS


@pytest.mark.parametrize("tables", ["users chosen JOIN users other", "users other JOIN users chosen"])
@pytest.mark.parametrize(
    "where",
    [
        "chosen.id IN (1, 2)",
        "chosen.id IN (SELECT 1 UNION SELECT 2)",
        "chosen.id = 1 OR chosen.id = 2",
        "chosen.id BETWEEN 1 AND 2",
        "chosen.id < 2",
        "chosen.mail GLOB '?[12]@x'",
        "chosen.id IN (1, 2) AND other.id BETWEEN 0 AND 1000",
        "chosen.id < 2 AND other.id IS NOT NULL",
    ],
)
def test_a_join_starts_with_the_filtered_table(shop, tables, where, decoded):
    """All users have the same kind, so each of the two chosen ones matches every other."""
    sql = f"SELECT COUNT(*) FROM {tables} ON other.kind = chosen.kind WHERE {where}"

    assert rows_of(shop, sql) == [(2 * ROWS,)]
    assert len(decoded) <= LINEAR_COST_MAX


def rows_as_stored(view, sql, params=()):
    """Run a statement with models in which "user" and "author" are text, and so not ambiguous."""
    modeled = {"orders": {"user": Modeled(PLAIN)}, "posts": {"author": Modeled(PLAIN)}}
    return run_with(view, sql, params, modeled=modeled).rows


def test_short_scans_do_not_index_a_whole_table(shop):
    view = Counting(shop)
    on = "u.key > o.user AND u.key < o.user || '1' AND u.kind = 'a'"
    sql = f"SELECT u.key FROM orders o LEFT JOIN users u ON {on} WHERE o.key IN ('o11', 'o12', 'o13')"

    assert rows_as_stored(view, sql) == [("110",), ("120",), ("130",)]
    assert view.rows < ROWS


def test_an_index_refuses_no_row_that_the_statement_skips(tmp_path):
    """Row "a" has an integer that is too large for SQL. Only a statement that reads that row is refused."""
    state = State()
    for key, number in {"a": 2**64 - 1, "b": 1, "c": 2, "d": 2}.items():
        state.put("t", key, {"n": number})
    view = state.view(tmp_path)

    sql = "SELECT COUNT(*) FROM t x JOIN t y ON x.n = y.n WHERE x.key > 'a'"
    assert rows_of(view, f"{sql} AND y.key > 'a'") == [(5,)]
    with pytest.raises(BadInput):
        run_query(view, sql)


@pytest.mark.parametrize(
    "where", ["id = 1 OR id = 10", "id = ?1 OR item = 1 OR mail = 'x'", "id = 10 OR key < 'o10'"]
)
def test_or_needs_one_scan(shop, where):
    sql = f"SELECT key FROM orders WHERE {where}"
    params = [10] * where.count("?")
    whole = Counting(shop)
    page = Counting(shop)

    assert rows_of(whole, sql, params)[-2:] == [("o1",), ("o10",)]
    assert len(rows_of(page, f"{sql} ORDER BY key LIMIT 2", params)) == 2
    assert whole.rows < 2 * ROWS
    assert page.rows < ROWS


def test_a_field_that_using_misses_is_refused(tmp_path):
    """The built-in column `time` hides the field "time", which SQL calls `_time`."""
    state = State()
    state.put("a", "1", {"time": 5})
    state.put("b", "1", {"time": 5})
    view = state.view(tmp_path)

    with pytest.raises(BadInput, match="_time"):
        run_query(view, "SELECT COUNT(*) FROM a JOIN b USING (time)")
    assert rows_of(view, "SELECT COUNT(*) FROM a JOIN b USING (_time)") == [(1,)]


@pytest.mark.integration
def test_a_join_needs_no_temporary_file(tmp_path):
    state = State()
    for n in range(2000):  # more than SQLite's cache holds
        state.put("t", f"{n:04}", {"n": n, "text": "x" * 1900})
    view = state.view(tmp_path)

    sql = "SELECT y.key FROM t x LEFT JOIN t y ON y.n = x.n + 1 WHERE x.key < '0003'"

    # With a file size limit of 0, any write to a temporary file fails.
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
    try:
        rows = rows_of(view, sql)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    assert rows == [("0001",), ("0002",), ("0003",)]


def posts_by(authors, directory):
    """Return a counting view of the users "0" to "299", and of one post for each of these authors."""
    state = State()
    for number in range(300):
        state.put("users", str(number), {"name": f"user {number}"})
    for number, author in enumerate(authors):
        state.put("posts", f"{number:04}", {"author": author})
    return Counting(state.view(directory))


@pytest.mark.parametrize("leading_nulls", [0, 500])
def test_an_integer_field_joins_with_keys(tmp_path, leading_nulls):
    """Keys are text. A field with only integers still matches them, also after many rows with NULL."""
    view = posts_by([*[None] * leading_nulls, 1, None, 2, 999], tmp_path)

    for sql in (
        "SELECT users.key FROM posts JOIN users ON users.key = posts.author ORDER BY 1",
        "SELECT key FROM users WHERE key IN (SELECT AUTHOR FROM posts)",
        "WITH p(k, r, t, a) AS (SELECT * FROM posts) SELECT key FROM users JOIN p ON key = a ORDER BY 1",
    ):
        assert rows_of(view, sql) == [("1",), ("2",)], sql

    assert rows_of(view, "SELECT author FROM posts WHERE author NOT IN (SELECT key FROM users)") == [(999,)]


def test_a_row_that_a_join_rejects_does_not_decide_the_type_of_a_field(tmp_path):
    """`author = '7'` holds for the integer 7 only while the statement reads no text in that field."""
    view = posts_by([7, 8, "other"], tmp_path)

    sql = "SELECT p.author = '7' FROM posts p JOIN users u ON u.key = '1' AND p.key + 0 < ? ORDER BY p.key"
    assert rows_of(view, sql, [2]) == [(1,), (0,)]
    assert rows_as_stored(view, sql, [3]) == [(0,), (0,), (0,)]
    with pytest.raises(BadInput, match="CAST"):
        rows_of(view, sql, [3])


def test_a_field_with_another_type_keeps_its_values_apart(tmp_path):
    view = posts_by([None, 7, "007", "7", 7.0], tmp_path)
    assert rows_as_stored(view, "SELECT key FROM posts WHERE author = '007'") == [("0002",)]

    copied = "WITH p AS MATERIALIZED (SELECT author FROM posts) SELECT typeof(author) FROM p"
    assert [kind for (kind,) in rows_as_stored(view, copied)] == ["null", "integer", "text", "text", "real"]


@pytest.mark.parametrize("first_author", [None, 1, "1"])
def test_finding_the_type_of_a_field_takes_no_scan(tmp_path, first_author):
    view = posts_by([first_author, *[None] * 3000, "5", 6], tmp_path)

    assert rows_of(view, "SELECT author FROM posts WHERE key = '3002'") == [(6,)]
    joined = "SELECT u.name FROM posts p JOIN users u ON u.key = p.author WHERE p.key = '3001'"
    assert rows_of(view, joined) == [("user 5",)]
    assert view.rows < 1000

    rows_of(view, "SELECT * FROM posts WHERE key > '3000' AND author > 0")
    assert view.rows < 4000, "a second run does not collect the columns again"


def test_a_list_that_is_compared_with_an_infinite_key(tmp_path):
    """No index can serve such a comparison, so the equalities of one plan change from row to row."""
    state = State()
    for number, name in enumerate(["a", "b", float("inf"), "c"]):
        state.put("outer", str(number), {"name": name, "n": 1})
    for key in [*"abcdefghij", "Inf"]:
        state.put("t", key, {"n": 1})
    keys = ", ".join(f"'{key}'" for key in [*"abcdefghij", "Inf"])

    on = f"t.key = +o.name COLLATE NOCASE AND t.n = o.n AND t.key IN ({keys})"
    rows = rows_of(state.view(tmp_path), f'SELECT t.key FROM "outer" o LEFT JOIN t ON {on} ORDER BY o.key')

    assert rows == [("a",), ("b",), ("Inf",), ("c",)]
