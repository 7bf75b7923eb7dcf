"""What a SQL statement reads with an index, and in a table whose fields were added over time.

`State` builds a real store. `Counting` wraps a view of it, and counts the rows that scans read and the
lookups of a single key. test_differential.py compares the results with SQLite's.
"""

from uuid import UUID

import pytest

from neumann.format.find import Field
from neumann.storage.query.lookup import IndexCopy
from tests.storage.query.counting import Counting
from tests.support.query_state import State, index_of, rows_of, run_with

ROWS = 3000  # orders
USERS = 1000


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    """A view of users with three orders each, and its indexes as (table, index).

    In the orders, "text" is the user's id as text, "odd" is that id except for one text, and only the last
    rows have "added".
    """
    state = State()
    for n in range(USERS):
        state.put("users", str(n), {"id": n, "mail": f"u{n}@x", "team": n // 2})
    for n in range(ROWS):
        user = -n % USERS
        order = {"user": user, "text": str(user), "token": str(UUID(int=n)), "state": "new", "total": n / 2}
        order["odd"] = "none" if n == 2900 else user
        if n > 2800:
            order["added"] = n
        state.put("orders", f"{n:04}", order)
    view = state.view(tmp_path_factory.mktemp("shop"))

    indexed_fields = [
        ("orders", [Field(("user",), "number")]),
        ("orders", [Field(("token",), "uuid")]),
        ("orders", ["state", "total"]),
        ("orders", ["text"]),
        ("orders", ["odd"]),
        ("orders", ["added"]),
        ("users", ["mail"]),
        ("users", ["team"]),
    ]
    return view, [(table, index_of(view, table, *fields)) for table, fields in indexed_fields]


def run_and_count_reads(shop, sql):
    """Run a statement with the indexes, and return (rows scanned, lookups by key).

    Assert that it returns rows, and the same ones in the same order as without indexes.
    """
    view, built = shop
    counting = Counting(view)
    result = run_with(counting, sql, indexes=[IndexCopy(table, entries, []) for table, entries in built])

    assert result.rows
    assert result.rows == rows_of(view, sql)
    return counting.rows, counting.points


@pytest.mark.parametrize(
    "clauses",
    [
        "WHERE user = 7",
        "WHERE user = '7' AND key > '1' ORDER BY key DESC",
        "WHERE user IN (7, 8.0, NULL)",
        "WHERE text = '7'",
        "WHERE odd = 7",
        "WHERE added = 2950",
        f"WHERE token = '{UUID(int=7)}'",
        "WHERE state = 'new' AND total = 3.5",
        "WHERE state = 'new' AND user = 7",
        "JOIN users u ON o.user = u.key WHERE u.key = '7'",
        "JOIN users u ON o.user = u.id WHERE u.team = 7",
        "JOIN users u ON o.user = u.key WHERE u.mail = 'u7@x'",
        "JOIN users u ON o.text = u.key WHERE u.mail = 'u7@x' AND o.state = 'new'",
    ],
)
def test_a_selective_equality_reads_few_rows(shop, clauses):
    rows, lookups = run_and_count_reads(shop, f"SELECT o.key FROM orders o {clauses}")
    assert rows < USERS
    assert lookups < 20


def test_a_common_value_is_scanned(shop):
    _, lookups = run_and_count_reads(shop, "SELECT count(*) FROM orders WHERE state = 'new'")
    assert lookups == 0


@pytest.mark.integration
def test_a_large_join_gives_up_its_lookups(shop):
    _, lookups = run_and_count_reads(shop, "SELECT o.key FROM users u LEFT JOIN orders o ON o.user = u.id")
    assert lookups < ROWS / 5


@pytest.mark.integration
def test_a_join_with_several_chosen_rows_keeps_its_order(shop):
    run_and_count_reads(shop, "SELECT o.key FROM users u JOIN orders o ON o.text = u.key WHERE u.team = 7")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("lifetime", "scans_max"),
    [pytest.param(2600, 1.5, id="fields stay"), pytest.param(100, 4, id="fields last 100 rows")],
)
@pytest.mark.parametrize(
    "kinds", [pytest.param([int], id="integers"), pytest.param([int, str, float], id="mixed types")]
)
def test_added_fields_do_not_repeat_a_report(tmp_path, kinds, lifetime, scans_max):
    """A statement restarts when it meets an unexpected type. Twelve late fields must not cost a scan each."""
    row_count = 2600
    first_row_of = {field: 200 * field for field in range(1, 13)}
    state = State()
    for n in range(row_count):
        # Each field is in `lifetime` consecutive rows, with the value 1, "1" or 1.0.
        present = [field for field, first in first_row_of.items() if first <= n < first + lifetime]
        state.put("t", f"{n:04}", {f"m{field}": kinds[field % len(kinds)](1) for field in present})
    view = Counting(state.view(tmp_path))

    columns = ", ".join(f"sum(m{field})" for field in first_row_of)
    [sums] = rows_of(view, f"SELECT {columns} FROM t")

    assert list(sums) == [min(lifetime, row_count - first) for first in first_row_of.values()]
    assert view.rows < scans_max * row_count


@pytest.mark.parametrize("last", [5, "5"])
def test_a_row_that_is_not_read_decides_no_type(tmp_path, last):
    """A field equals '7' as a number only if the statement reads integers in it, whatever other rows hold."""
    state = State()
    for key, value in {"a": None, "b": 7, "c": "07", "d": last}.items():
        state.put("t", key, {"n": value})
    view = state.view(tmp_path)

    assert rows_of(view, "SELECT n = '7' FROM t WHERE key = 'b'") == [(1,)]
    assert rows_of(view, "SELECT n = '7' FROM t WHERE key = 'c'") == [(0,)]
    assert rows_of(view, "SELECT '7' IN (SELECT 7 UNION SELECT n FROM t WHERE key = 'a')") == [(None,)]


@pytest.mark.parametrize(
    ("first", "last", "header"),
    [({"Größe": 1}, "größe", "Größe"), ({"Time": 1}, "_time", "_Time"), (1, "Value", "value")],
)
def test_the_header_of_an_added_field_has_its_first_spelling(tmp_path, first, last, header):
    """The last two rows spell a field differently. A value that is not a map is the column `value`."""
    state = State()
    for n, value in enumerate([*[{"old": 0}] * 900, first, {last: 2}]):
        state.put("t", f"{n:04}", value)

    result = run_with(state.view(tmp_path), f"SELECT {last} FROM t WHERE key >= '0900'")
    assert (result.columns, result.rows) == ([header], [(1,), (2,)])
