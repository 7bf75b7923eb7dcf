"""The real helper processes: they do heavy work on files, so that the event loop stays free.

Each function has its own process, which runs one job at a time, so that a long merge does not delay a flush.
env/worker.py is the other end. A process starts with its first job, and again if it died. The job in which it
died fails, and may run again, because jobs write only to temporary names.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import sys
from collections.abc import Mapping
from typing import Any

from neumann.env.priority import BE_IDLE
from neumann.env.worker import LENGTH_BYTES, PROGRAM, decode_result, encode_job
from neumann.errors import StorageFailed

_NICE = 15
"""A node that writes comes first: with 5, a bulk load on two cores was 7 % slower. Beside a busy program, a
helper still gets a thirtieth of a core, which is enough for some 10,000 rows a second."""
_AGAIN_S = 1.0
_NO_ROOM = frozenset({errno.EMFILE, errno.ENFILE, errno.EAGAIN, errno.ENOMEM})
"""There is no descriptor, process or memory for it now."""
log = logging.getLogger(__name__)


class RealJobs:
    """See doors.Jobs."""

    def __init__(self) -> None:
        self._helpers: dict[str, _Helper] = {}

    async def run(
        self, function: str, params: Mapping[str, object], *, is_idle: bool = False
    ) -> dict[str, Any]:
        helper = self._helpers.setdefault(function, _Helper(is_idle))
        request = encode_job(function, params)
        async with helper.turn:
            answer = await helper.ask(request, function)
            if is_idle:
                await helper.stop()
        return decode_result(answer)

    async def close(self) -> None:
        for helper in self._helpers.values():
            await helper.stop()


class _Helper:
    """One process. Hold `turn` while it works.

    It is known here from the beginning of its start until it has ended. So `stop` finds it, however often the
    job was cancelled.
    """

    def __init__(self, is_idle: bool) -> None:
        self.turn = asyncio.Lock()
        self._is_idle = is_idle
        self._start: asyncio.Task[asyncio.subprocess.Process] | None = None
        self._process: asyncio.subprocess.Process | None = None  # only while it takes jobs

    async def ask(self, request: bytes, function: str) -> bytes:
        process = self._process
        if process is None or process.returncode is not None:
            process = self._process = await self._restart()
        assert process.stdin is not None and process.stdout is not None
        try:
            process.stdin.write(request)
            await process.stdin.drain()
            head = await process.stdout.readexactly(LENGTH_BYTES)
            return await process.stdout.readexactly(int.from_bytes(head, "little"))
        except (asyncio.IncompleteReadError, ConnectionError) as error:
            await self.stop()
            raise StorageFailed(f"the helper process died in {function}") from error
        except asyncio.CancelledError:
            await self.stop()
            raise

    async def stop(self) -> None:
        start, self._process = self._start, None
        if start is None:
            return
        if not start.done():
            await asyncio.wait([start])
        if not start.cancelled() and start.exception() is None:
            with contextlib.suppress(ProcessLookupError):
                start.result().kill()
            await start.result().wait()

    async def _restart(self) -> asyncio.subprocess.Process:
        await self.stop()
        while True:
            self._start = asyncio.create_task(self._start_once())
            try:
                return await asyncio.shield(self._start)
            except OSError as error:
                if error.errno not in _NO_ROOM:
                    raise
                log.warning("a helper process can't start now, and is tried again: %s", error)
            await asyncio.sleep(_AGAIN_S)

    async def _start_once(self) -> asyncio.subprocess.Process:
        lower = BE_IDLE if self._is_idle else f"import os; os.nice({_NICE}); "
        return await asyncio.create_subprocess_exec(
            sys.executable,
            "-P",  # ignores a directory `neumann` in the working directory
            "-c",
            lower + PROGRAM,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            limit=1 << 24,
        )
