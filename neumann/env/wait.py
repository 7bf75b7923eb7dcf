"""A time limit for a future, at a fifth of the price of asyncio.timeout. Each request has one."""

from __future__ import annotations

import asyncio
from typing import Any, TypeVar

T = TypeVar("T")


async def wait_until(future: asyncio.Future[T], ends_s: float) -> T:
    """Return the future's result, or fail it with TimeoutError at `ends_s` on the event loop's clock."""
    timer = asyncio.get_running_loop().call_at(ends_s, _time_out, future)
    try:
        return await future
    finally:
        timer.cancel()


def _time_out(future: asyncio.Future[Any]) -> None:
    if not future.done():
        future.set_exception(TimeoutError())
