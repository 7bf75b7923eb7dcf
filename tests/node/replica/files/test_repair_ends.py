"""A read that waits for a repair learns how that ended, even if a peer sends garbage or the node stops.

`Repair` replaces a corrupt file by a peer's copy, which its `_fetch` downloads. It wraps a read in a retry in
two ways: `submit` runs a function in an I/O thread and calls back with (result, error), and
`read_with_repair` awaits a coroutine. Most tests replace `_fetch`, and try both ways.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from neumann.env import Env
from neumann.env.interfaces import DoneCallback
from neumann.errors import Corrupt, NeumannError, Unavailable
from neumann.format import names
from neumann.format.command import ABSENT, encode_put, pack_value
from neumann.format.names import Paths
from neumann.node.replica.files.repair import Repair, _CorruptFile
from neumann.node.replica.metrics import Metrics
from neumann.runtime import real_env
from tests.node.replica.corrupting import table_files, with_a_snapshot
from tests.support.bits import flip
from tests.support.nodes import TIMEOUT_S, cluster, leads
from tests.support.polling import until


class _InlineThread:
    """An I/O thread that runs its work immediately, in the caller's thread."""

    def submit(self, work: Callable[[], Any], done: DoneCallback) -> None:
        try:
            result = work()
        except Corrupt as error:
            done(None, error)
        else:
            done(result, None)

    async def run(self, work: Callable[[], Any]) -> Any:
        return work()

    def close(self) -> None:
        """Does nothing."""


def _fake_table_replies(answer: object, env: Env) -> None:
    """Make every request for a table file get this reply from now on."""
    call = env.net.call

    async def call_or_fake(address: str, method: str, params: list[object], timeout_s: float) -> Any:
        if method == "table.read":
            return answer
        return await call(address, method, params, timeout_s)

    env.net.call = call_or_fake  # type: ignore[method-assign]


@pytest.mark.integration
@pytest.mark.parametrize("answer", [None, 7], ids=repr)
async def test_a_malformed_reply_of_a_peer_ends_the_repair(tmp_path: Path, answer: object) -> None:
    """Bug: the repair ended silently. A read never got a response, and applying stalled forever."""
    async with cluster(tmp_path) as running:
        follower = (await with_a_snapshot(running)).node
        leading = next(member.node for member in running if leads(member.node))
        path = max(table_files(tmp_path, follower.config.node.id), key=lambda table: table.stat().st_size)
        flip(path, 100)
        _fake_table_replies(answer, follower.env)

        async with asyncio.timeout(TIMEOUT_S):
            with pytest.raises(Corrupt, match=path.name) as failure:
                await follower.get("t", "00007", stale=True)
            assert "neumann-admin rejoin" in failure.value.remedy

            # The follower cannot apply a condition on that row, so it fails.
            await leading.write(encode_put("t", "00007", pack_value(1), (ABSENT,)))
            assert isinstance(await follower.failed, Corrupt)


@asynccontextmanager
async def _with_a_peer_that_hangs(root: Path) -> AsyncIterator[tuple[Repair, Corrupt]]:
    """Yield a `Repair` whose only peer does not reply, and an error that names a corrupt table file."""
    env = real_env()
    paths = Paths(str(root))
    repair = Repair(env, paths, Metrics(), ["peer:1"])

    async def hangs(_: _CorruptFile, __: str) -> None:
        await asyncio.sleep(10 * TIMEOUT_S)

    repair._fetch = hangs  # type: ignore[method-assign]
    try:
        yield repair, Corrupt("rotten", detail={"path": f"{paths.store}/{names.table_name(bytes(32))}"})
    finally:
        await env.net.close()
        await env.jobs.close()


@pytest.mark.parametrize("turns", [0, 1, 3])
async def test_waiting_reads_hear_that_the_repair_has_stopped(tmp_path: Path, turns: int) -> None:
    """Bug: work that waited for a repair was forgotten, so a get during an install or a rejoin never got a
    response. Coroutines that awaited a repair were cancelled, although no caller had cancelled them.
    """
    async with _with_a_peer_that_hangs(tmp_path) as (repair, corruption):
        results: list[tuple[Any, BaseException | None]] = []

        def read() -> Any:
            raise corruption

        async def reading() -> Any:
            raise corruption

        repair.submit(_InlineThread(), read, lambda *outcome: results.append(outcome))
        awaiting = asyncio.create_task(repair.read_with_repair(reading))
        for _ in range(turns):
            await asyncio.sleep(0)
        await repair.stop()

        # Both reads end. The coroutine gets its own error if it had not begun before the stop.
        [(_, error)] = results
        assert isinstance(error, Unavailable)
        with pytest.raises(NeumannError) as failure:
            await awaiting
        assert isinstance(failure.value, Unavailable if turns else Corrupt)

        # So does a read that is submitted after the stop.
        repair.submit(_InlineThread(), read, lambda *outcome: results.append(outcome))
        assert results[1:] == [(None, corruption)]


async def test_waiting_reads_hear_of_an_unexpected_error(tmp_path: Path) -> None:
    """Bug: only neumann's own errors and those of the system ended the waiting. Any other error was only
    logged."""
    async with _with_a_peer_that_hangs(tmp_path) as (repair, corruption):
        results: list[tuple[Any, BaseException | None]] = []
        planted = ValueError("planted")

        async def fails(_: _CorruptFile, __: str) -> None:
            raise planted

        def read() -> Any:
            raise corruption

        repair._fetch = fails  # type: ignore[method-assign]
        repair.submit(_InlineThread(), read, lambda *outcome: results.append(outcome))
        await until(lambda: bool(results), "the callback has run")

        assert results == [(None, planted)]
        await repair.stop()


async def test_a_read_waits_for_the_repair_of_several_files(tmp_path: Path) -> None:
    """Bug: the second corrupt file was not repaired. A scan was refused, and an apply that needed the rows
    stopped the node, although a peer had both files.
    """
    async with _with_a_peer_that_hangs(tmp_path) as (repair, _):
        corrupt = [f"{tmp_path}/store/{names.table_name(bytes([n]) * 32)}" for n in range(3)]

        async def fetch(file: _CorruptFile, _: str) -> None:
            if file.path != stays_corrupt:
                corrupt.remove(file.path)

        def read() -> str:
            if corrupt:
                raise Corrupt("rotten", detail={"path": corrupt[0]})
            return "rows"

        async def reading() -> str:
            return read()

        async def submit_read() -> tuple[Any, BaseException | None]:
            results: list[tuple[Any, BaseException | None]] = []
            repair.submit(_InlineThread(), read, lambda *outcome: results.append(outcome))
            await until(lambda: bool(results), "the callback has run")
            return results[0]

        repair._fetch = fetch  # type: ignore[method-assign]

        # Three files are corrupt, and each repair works.
        files = list(corrupt)
        stays_corrupt = ""
        assert await repair.read_with_repair(reading) == "rows"
        corrupt += files
        assert await submit_read() == ("rows", None)

        # If a file is still corrupt after its repair, the read fails and does not retry forever.
        corrupt = list(files)
        stays_corrupt = files[2]
        with pytest.raises(Corrupt, match="rotten"):
            await repair.read_with_repair(reading)
        result, error = await submit_read()
        assert result is None
        assert isinstance(error, Corrupt)
        await repair.stop()
