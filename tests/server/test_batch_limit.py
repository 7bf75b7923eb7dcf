"""The error for an oversized batch counts the caller's operations, and the expiring ones separately.

An expiring put writes a second row that records its expiry, which also counts toward the limit. The limit is
10 rows, both here and in the node behind `web` (see conftest.py).
"""

import pytest

import neumann
from neumann.errors import TooLarge
from neumann.format.limits import BATCH_ROWS_MAX, COMMAND_BYTES_MAX

pytestmark = pytest.mark.integration

SIZES = pytest.mark.parametrize(
    ("operations", "expiring"),
    [pytest.param(11, 0, id="too many puts"), pytest.param(7, 4, id="too many with their expiry rows")],
)


@SIZES
async def test_over_http(web, operations, expiring):
    puts = [{"table": "t", "key": str(n), "value": n} for n in range(operations)]
    for put in puts[:expiring]:
        put["expires_in"] = 60

    refused = await web.request("POST", "/kv", {"ops": [{"put": put} for put in puts]})

    assert refused.status == 413
    assert refused.body["detail"] == {"operations": operations, "expiring": expiring, "limit": 10}


@SIZES
async def test_in_python(tmp_path, operations, expiring):
    puts = [neumann.Put("t", str(n), n, expires_in=60 if n < expiring else None) for n in range(operations)]

    async with neumann.open(str(tmp_path / "data"), batch_rows_max=10) as db:
        with pytest.raises(TooLarge) as refused:
            await db.batch(puts)

    assert refused.value.detail == {"operations": operations, "expiring": expiring, "limit": 10}


@pytest.mark.parametrize(
    ("operation", "fitting"),
    [
        pytest.param(neumann.Delete("t", "k"), BATCH_ROWS_MAX, id="many rows"),
        pytest.param(neumann.Put("t", "k", bytes(2**20)), COMMAND_BYTES_MAX // 2**20, id="large values"),
        pytest.param(neumann.Delete("t", "k" * 2**10), COMMAND_BYTES_MAX // 2**10, id="long keys"),
    ],
)
async def test_a_generator_is_read_only_up_to_the_limit(tmp_path, operation, fitting):
    """Bug: the whole batch was collected and encoded first, which exhausted the memory."""
    operations = (operation for _ in range(3 * fitting))

    async with neumann.open(tmp_path) as db:
        with pytest.raises(TooLarge):
            await db.batch(operations)

    assert len(list(operations)) > fitting
