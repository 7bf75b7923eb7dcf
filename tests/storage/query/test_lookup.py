"""What a statement reads with an index, and in an aged table. test_differential.py compares the results."""

from uuid import UUID

import pytest

from neumann.format.find import Field
from neumann.storage.query.lookup import IndexCopy
from tests.storage.query.counting import Counting
from tests.support.query_state import State, index_of, rows_of, run_with

ROWS, USERS = 3000, 1000


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    state = State()
    for n in range(USERS):
        state.put("users", str(n), {"id": n, "mail": f"u{n}@x", "team": n // 2})
    for n in range(ROWS):
        user = -n % USERS
        order = {"user": user, "text": str(user), "token": str(UUID(int=n)), "state": "new", "total": n / 2}
        order |= {"odd": "7" if n == 2900 else user} | ({"added": n} if n > 2800 else {})
        state.put("orders", f"{n:04}", order)
    view = state.view(tmp_path_factory.mktemp("shop"))
    fields = [[Field(("user",), "number")], [Field(("token",), "uuid")], ["state", "total"]]
    built = [("orders", index_of(view, "orders", *some)) for some in (*fields, ["text"], ["odd"], ["added"])]
    return view, built + [("users", index_of(view, "users", name)) for name in ("mail", "team")]


def reads_of(shop, sql):
    view, built = shop
    counting = Counting(view)
    result = run_with(counting, sql, indexes=[IndexCopy(table, entries, []) for table, entries in built])
    assert result.rows
    assert result.rows == rows_of(view, sql)
    return counting.rows, counting.points


@pytest.mark.parametrize(
    "rest",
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
def test_a_selective_equality_reads_few_rows(shop, rest):
    rows, points = reads_of(shop, f"SELECT o.key FROM orders o {rest}")
    assert rows < USERS
    assert points < 20


def test_a_common_value_is_scanned(shop):
    assert reads_of(shop, "SELECT count(*) FROM orders WHERE state = 'new'")[1] == 0


@pytest.mark.integration
def test_a_large_join_gives_up_its_lookups(shop):
    assert reads_of(shop, "SELECT o.key FROM users u LEFT JOIN orders o ON o.user = u.id")[1] < ROWS / 5


@pytest.mark.integration
def test_a_join_with_several_chosen_rows_keeps_its_order(shop):
    reads_of(shop, "SELECT o.key FROM users u JOIN orders o ON o.text = u.key WHERE u.team = 7")


@pytest.mark.parametrize(("lifetime", "scans_max"), [(2600, 1.5), (100, 4)])
@pytest.mark.parametrize("kinds", [[int], [int, str, float]])
def test_added_fields_do_not_repeat_a_report(tmp_path, kinds, lifetime, scans_max):
    state = State()
    for n in range(2600):
        added = [field for field in range(1, 13) if 0 <= n - 200 * field < lifetime]
        state.put("t", f"{n:04}", {f"m{field}": kinds[field % len(kinds)](1) for field in added})
    view = Counting(state.view(tmp_path))
    [sums] = rows_of(view, f"SELECT {', '.join(f'sum(m{field})' for field in range(1, 13))} FROM t")
    assert list(sums) == [min(lifetime, 2600 - 200 * field) for field in range(1, 13)]
    assert view.rows < scans_max * 2600


@pytest.mark.parametrize("last", [5, "5"])
def test_a_row_that_is_not_read_decides_no_type(tmp_path, last):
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
    state = State()
    for n, value in enumerate([*[{"old": 0}] * 900, first, {last: 2}]):
        state.put("t", f"{n:04}", value)
    result = run_with(state.view(tmp_path), f"SELECT {last} FROM t WHERE key >= '0900'")
    assert (result.columns, result.rows) == ([header], [(1,), (2,)])
