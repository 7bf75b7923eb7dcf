"""POST /find and POST /count, against a real node."""

from tests.server.conftest import Web


async def test_pages_kinds_and_counts(web: Web) -> None:
    for key, price in {"a": "10", "b": "9.50", "c": "9.5"}.items():
        await web.request("PUT", f"/kv/orders/{key}", {"paid": True, "price": price})
    kinds = {"kinds": {"price": "decimal"}}
    query = {"where": {"paid": True}, "order_by": "price", "limit": 2, **kinds}
    first = (await web.request("POST", "/find/orders", query)).body
    second = (await web.request("POST", "/find/orders", {**query, "cursor": first["cursor"]})).body
    assert [row["key"] for row in first["rows"] + second["rows"]] == ["b", "c", "a"]
    assert second["cursor"] is None
    counted = await web.request("POST", "/count/orders", {"where": {"price": 9.5}, **kinds})
    assert counted.body == {"count": 2}
    assert (await web.request("POST", "/count/orders", {})).body == {"count": 3}


async def test_invalid_requests(web: Web) -> None:
    bodies: list[object] = [
        {"where": []},
        {"where": {"a": {}}},
        {"where": {"a": "x"}, "kinds": {"a": "decimal"}},
        {"order_by": "a", "kinds": {"a": "money"}},
        {"order_by": "a", "kinds": {"a": []}},
        {"cursor": "no"},
        {"cursor": "00ff"},
        {"start": 1},
    ]
    for body in bodies:
        assert (await web.request("POST", "/find/orders", body)).status == 400, body
