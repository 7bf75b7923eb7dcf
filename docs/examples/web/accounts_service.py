"""Accounts in a FastAPI service: transactions, typed rows, find, a queue, a counter and a leader.

    DATA_DIR=data uvicorn accounts_service:app --workers 2

To replicate and back it up, pass `peers` and `protect` to `open`, as fastapi_service.py does.
"""

import asyncio
import logging
import math
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Annotated
from uuid import UUID, uuid4

from fastapi import FastAPI, HTTPException, Query, Request
from fastapi.responses import JSONResponse

import neumann
from neumann.errors import BadInput, NeumannError, OutcomeUnknown, Paused, TooLarge, Unavailable

log = logging.getLogger(__name__)


@dataclass
class User:
    id: UUID
    email: str
    joined: datetime
    credit: int = 0


@dataclass
class Welcome:
    user_id: UUID


db = neumann.open(os.environ["DATA_DIR"], shared=True)
users = db.table("users", User)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    """Closes the store here: uvicorn ends a worker by raising SIGTERM again, so atexit does not run."""
    async with db:
        tasks = [
            asyncio.create_task(db.queue("welcome", Welcome).work(welcome, concurrency=4, time_limit_s=60)),
            asyncio.create_task(db.lead("census", count_users)),
        ]
        for task in tasks:
            task.add_done_callback(exit_if_failed)
        yield
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)  # Running jobs get their grace period before the store closes.


def exit_if_failed(task: asyncio.Task[object]) -> None:
    """Only a permanent error ends a background task. Exit then, so that the process is restarted."""
    if not task.cancelled():
        log.critical("a background task has ended", exc_info=task.exception())
        signal.raise_signal(signal.SIGTERM)


app = FastAPI(lifespan=lifespan)


@app.post("/users/{email}")
async def sign_up(email: str, request: Request) -> User:
    host = request.client.host if request.client else "local"
    if await db.increment("sign_ups", host, expires_in=60) > 10:
        wait_s = math.ceil(await db.expires_in("sign_ups", host) or 0)
        raise HTTPException(429, "at most 10 attempts a minute", {"Retry-After": str(wait_s)})
    user = User(uuid4(), email, datetime.now(UTC))

    async def create(tx: neumann.Transaction) -> None:
        table = tx.table("users", User)
        if [row async for row in table.find({"email": user.email}, limit=1)]:
            raise HTTPException(409, "this address is taken")
        table.put(str(user.id), user)
        tx.queue("welcome", Welcome).put(Welcome(user.id))

    await db.transact(create)
    return user


@dataclass
class Page:
    users: list[User]
    after: str


@app.get("/users")
async def newest_users(after: str = "", limit: Annotated[int, Query(ge=1, le=100)] = 20) -> Page:
    """`after` is the cursor of the previous page."""
    rows = users.find(order_by="joined", reverse=True, after=after, limit=limit)
    try:
        page = [row.value async for row in rows]
    except BadInput as error:
        if error.detail.get("argument") == "after":
            raise HTTPException(400, "the cursor is invalid") from None
        raise
    return Page(page, rows.cursor if page else "")


async def welcome(job: neumann.Job[Welcome]) -> None:
    """Runs in every worker. Each user gets the credit once, whichever process dies."""

    async def add_credit(tx: neumann.Transaction) -> None:
        table = tx.table("users", User)
        if row := await table.get(str(job.value.user_id)):
            table.put(row.key, replace(row.value, credit=row.value.credit + 5))
        tx.complete(job)

    await db.transact(add_credit)


async def count_users(held: neumann.Held) -> None:
    """Runs in one worker at a time, and is cancelled if that worker loses the lock."""
    while True:
        try:
            await db.batch([held.check, neumann.Put("census", "users", await users.count())])
        except Exception:
            log.exception("the census failed, and runs again after its interval")
        await asyncio.sleep(float(os.environ.get("CENSUS_S", "60")))


@app.get("/census")
async def census() -> int:
    row = await db.get("census", "users")
    return int(row.value) if row else 0


@app.get("/ready")
async def ready() -> JSONResponse:
    status = await db.status()
    return JSONResponse({"verdict": status.verdict}, 503 if status.verdict == "DOWN" else 200)


@app.exception_handler(Unavailable)
@app.exception_handler(Paused)
@app.exception_handler(OutcomeUnknown)
@app.exception_handler(TooLarge)
async def store_error(request: Request, error: NeumannError) -> JSONResponse:
    """503 means that nothing was written, and 504 that the outcome is unknown.

    Any other error is a bug or needs an operator, so the framework logs it, and responds with 500.
    """
    # The text is for the operator only: it names paths, peers and commands.
    log.warning("%s", error)
    return JSONResponse({"error": error.code}, error.http_status)
