"""An IN without values has the right result in each of its forms, and a subquery of keys needs no scan.

apsw crashes the process if it has to pass an empty set to a virtual table. So a failure here may be a
segmentation fault.
"""

import json

import pytest

from neumann.storage.query.virtual import Cursor
from neumann.storage.store.view import View
from tests.storage.query.counting import Counting
from tests.support.query_state import State, rows_of

USERS = ["a", "b", "c"]
NOBODY = "VALUES ('a') EXCEPT VALUES ('a')"
INACTIVE = "SELECT who FROM bans WHERE active"

# Each form is the text before the main SELECT, and the operand of IN.
EMPTY = {
    "list": ("", "()"),
    "subquery": ("", f"({INACTIVE})"),
    "subquery in parentheses": ("", f"(({INACTIVE}))"),
    "correlated": ("", f"({INACTIVE} AND who = users.name)"),
    "limit": ("", "(SELECT 'a' LIMIT 0)"),
    "json_each": ("", "(SELECT value FROM json_each('[]'))"),
    "values": ("", f"({NOBODY})"),
    "compound": ("", "(SELECT 'a' INTERSECT SELECT 'b')"),
    "collated": ("", "(SELECT who COLLATE NOCASE FROM bans WHERE active)"),
    "cte as a table": (f"WITH nobody(who) AS ({NOBODY})", "nobody"),
    "materialized cte": (f"WITH nobody AS MATERIALIZED ({INACTIVE})", "nobody"),
    "cte inside": ("", f"(WITH nobody AS ({INACTIVE}) SELECT * FROM nobody)"),
    "comment before the subquery": ("", f"(/* 1 */ {INACTIVE})"),
    "line comment before the subquery": ("", f"(-- 1\n {INACTIVE})"),
    "keyword after a byte order mark": ("", "(\ufeffSELECT 'a' WHERE 0)"),
}


@pytest.fixture(scope="module")
def view(tmp_path_factory: pytest.TempPathFactory) -> View:
    """A view of USERS, whose names are their keys, and of one inactive ban of the user a."""
    directory = tmp_path_factory.mktemp("store")
    state = State()
    for user in USERS:
        state.put("users", user, {"name": user})
    state.put("bans", "x", {"who": "a", "active": False})
    return state.view(directory)


@pytest.mark.parametrize("column", ["key", "name"])
@pytest.mark.parametrize(("prefix", "operand"), EMPTY.values(), ids=EMPTY)
def test_nothing_is_in_an_empty_operand(view: View, column: str, prefix: str, operand: str) -> None:
    """Bug: a subquery without rows ended the process with a segmentation fault."""
    select = f"{prefix} SELECT key FROM users WHERE {column}"

    assert rows_of(view, f"{select} IN {operand}") == []
    assert rows_of(view, f"{select} IN {operand} AND key IN ('a', 'b')") == []
    assert rows_of(view, f"{select} IN {operand} OR key IN ('a', 'b') ORDER BY key") == [("a",), ("b",)]
    assert rows_of(view, f"{select} NOT IN {operand} ORDER BY key") == [(user,) for user in USERS]


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT key FROM users WHERE key IN (NULL, NULL, NULL)",
        "SELECT key FROM users WHERE name IN (NULL, NULL, NULL)",
        "SELECT key FROM users WHERE key = NULL OR key = NULL OR key = NULL",
        "SELECT key FROM users WHERE key IN (SELECT NULL)",
        "SELECT key FROM users WHERE (key, name) IN ()",
        "SELECT key FROM users WHERE (key, name) IN (SELECT who, who FROM bans WHERE active)",
        "SELECT users.key FROM bans, users WHERE users.key IN (nullif(who, 'a'), NULL)",
        f"SELECT * FROM (SELECT key FROM users UNION ALL SELECT key FROM bans) WHERE key IN ({INACTIVE})",
        f"SELECT key FROM bans WHERE EXISTS (SELECT 1 FROM users WHERE key IN ({INACTIVE}))",
        f"SELECT users.key FROM bans JOIN users ON users.key IN ({NOBODY})",
        f"SELECT key FROM users GROUP BY key HAVING key IN ({NOBODY})",
    ],
)
def test_other_statements_whose_in_matches_nothing(view: View, sql: str) -> None:
    assert rows_of(view, sql) == []


@pytest.mark.parametrize("column", ["key", "name"])
def test_parameters_that_leave_no_value(view: View, column: str) -> None:
    select = f"SELECT key FROM users WHERE {column} IN"

    assert rows_of(view, f"{select} (?, ?, ?)", (None, None, None)) == []
    assert rows_of(view, f"{select} (SELECT value FROM json_each(?))", ("[]",)) == []


@pytest.mark.parametrize("column", ["key", "name"])
@pytest.mark.parametrize("operand", ["('a', 'z', {})", "(SELECT 'a' UNION SELECT {})"])
def test_a_value_that_apsw_cannot_decode_is_left_to_sqlite(view: View, column: str, operand: str) -> None:
    values = operand.format("CAST(x'ff' AS TEXT)")

    assert rows_of(view, f"SELECT key FROM users WHERE {column} IN {values}") == [("a",)]


@pytest.mark.parametrize("keys", [[], ["a", "c"]])
def test_a_subquery_of_keys_reads_only_their_rows(view: View, keys: list[str]) -> None:
    counting = Counting(view)
    sql = "SELECT key FROM users WHERE key IN (SELECT value FROM json_each(?)) ORDER BY key DESC"

    rows = rows_of(counting, sql, (json.dumps(keys),))

    assert rows == [(key,) for key in reversed(keys)]
    assert counting.points == len(keys)
    assert counting.rows == 0


@pytest.mark.parametrize(
    "source",
    [
        "users WHERE users.key IN (SELECT value FROM json_each(:keys))",
        "json_each(:keys) AS wanted CROSS JOIN users WHERE users.key = wanted.value",
    ],
    ids=["another IN", "a join"],
)
def test_a_subquery_of_keys_does_not_multiply_the_lookups(
    view: View, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    """Bug: the table was asked for each pair of a key of the subquery and a key of the other constraint."""
    keys = [*USERS, *(f"absent {number}" for number in range(20))]
    lookups = []
    start_reading = Cursor.Filter
    monkeypatch.setattr(Cursor, "Filter", lambda *arguments: lookups.append(start_reading(*arguments)))
    sql = f"SELECT users.key FROM {source} AND users.key IN (SELECT value FROM json_each(:keys) WHERE key)"

    rows = rows_of(view, sql, {"keys": json.dumps(keys)})

    assert sorted(rows) == [("b",), ("c",)]  # The subquery omits the item with the index 0.
    assert len(lookups) <= len(keys)
