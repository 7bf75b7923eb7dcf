"""The last `close` of a store with `protect` and without peers uploads its writes, or raises Unavailable.

`Outage` makes the repository unwritable until its `end`.
"""

import asyncio

import pytest

import neumann
import neumann.sync
from neumann.errors import Unavailable
from tests.embedded.outage import Outage, is_uploaded
from tests.support.polling import wait_until
from tests.support.repositories import created

pytestmark = pytest.mark.integration


def write_in_outage(db, repository):
    wait_until(lambda: db.status().protection.last_verification, "the first backup is verified")
    Outage(repository)
    db.put("t", "k", 1)


@pytest.mark.costly("data loss")
@pytest.mark.usefixtures("short_stops")
async def test_close_raises_but_never_replaces_the_error_of_the_block(tmp_path):
    """The stores run concurrently, because each retries for its full time."""

    def close_sync_store_in_outage(name, block_error):
        with neumann.sync.open(tmp_path / name, protect=created(tmp_path / f"{name}-repo")) as db:
            write_in_outage(db, tmp_path / f"{name}-repo")
            if block_error:
                raise block_error

    async def close_without_repository(name, block_error):
        async with neumann.open(tmp_path / name) as db:
            await db.put("t", "k", 1)
        (tmp_path / f"{name}-repo").touch()
        async with neumann.open(tmp_path / name, protect=tmp_path / f"{name}-repo"):
            if block_error:
                raise block_error

    async def close_again_after_cancellation(name):
        db = await neumann.open(tmp_path / name, protect=created(tmp_path / f"{name}-repo"))
        await db.wait_protected()
        Outage(tmp_path / f"{name}-repo")
        await db.put("t", "k", 1)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(db.close(), 0.5)
        await db.close()

    block_errors = KeyError(), KeyError()
    errors = await asyncio.gather(
        asyncio.to_thread(close_sync_store_in_outage, "a", None),
        close_without_repository("b", None),
        close_again_after_cancellation("e"),
        asyncio.to_thread(close_sync_store_in_outage, "c", block_errors[0]),
        close_without_repository("d", block_errors[1]),
        return_exceptions=True,
    )

    # If the block has succeeded, `close` raises, and the write is still in the directory.
    for name, error in zip("abe", errors[:3], strict=True):
        assert isinstance(error, Unavailable)
        assert error.detail["data_dir"] == str(tmp_path / name)
        assert "wait_protected" in error.remedy
        async with neumann.open(tmp_path / name, shared=False) as db:
            assert await db.get("t", "k")

    # Otherwise, the block's own error is raised, with a note.
    assert tuple(errors[3:]) == block_errors
    assert all(error.__notes__ for error in block_errors)


async def test_close_outlasts_a_short_outage_and_ignores_one_without_writes(tmp_path):
    data, repository = tmp_path / "data", tmp_path / "repo"
    db = await neumann.open(data, protect=created(repository))
    while not (await db.status()).protection.last_verification:
        await asyncio.sleep(0.02)

    # `close` keeps trying until the outage ends.
    outage = Outage(repository)
    await db.put("t", "k", 1)
    closing = asyncio.create_task(db.close())
    done, _ = await asyncio.wait([closing], timeout=2)
    assert not done
    outage.end()
    await closing
    assert is_uploaded(repository, "k")

    # Without a new write, there is nothing to upload.
    Outage(repository)
    async with db:
        assert await db.get("t", "k")
