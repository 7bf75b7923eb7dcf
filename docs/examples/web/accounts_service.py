"""Accounts in a FastAPI service: transactions, typed rows, find, a queue, a counter and a leader.

    DATA_DIR=data uvicorn accounts_service:app --workers 2

To replicate and back it up, pass `peers` and `protect` to `open`, as fastapi_service.py does.
"""

import asyncio
import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from uuid import UUID, uuid4

from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse

import neumann

log = logging.getLogger(__name__)


@dataclass
class User:
    id: UUID
    email: str
    joined: datetime
    credit: int = 0


db = neumann.open(os.environ["DATA_DIR"], shared=True)
users = db.table("users", User)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    """Closes the store here: uvicorn ends a worker by raising SIGTERM again, so atexit does not run."""
    async with db, asyncio.TaskGroup() as group:
        tasks = group.create_task(welcome_users()), group.create_task(db.lead("census", count_users))
        yield
        for task in tasks:
            task.cancel()


app = FastAPI(lifespan=lifespan)


@app.post("/users/{email}")
async def sign_up(email: str, request: Request) -> User:
    if await db.increment("sign_ups", request.client.host if request.client else "local", expires_in=60) > 10:
        raise HTTPException(429, "at most 10 attempts a minute")
    user = User(uuid4(), email, datetime.now(UTC))

    async def create(tx: neumann.Transaction) -> None:
        table = tx.table("users", User)
        if [row async for row in table.find({"email": email}, limit=1)]:
            raise HTTPException(409, "this address is taken")
        table.put(str(user.id), user)
        tx.queue("welcome").put(str(user.id))

    await db.transact(create)
    return user


@dataclass
class Page:
    users: list[User]
    after: str


@app.get("/users")
async def newest_users(after: str = "", limit: int = 20) -> Page:
    last = await users.get(after) if after else None
    if after and not last:
        raise HTTPException(404, "there is no such user to continue after")
    rows = [row async for row in users.find(order_by="joined", reverse=True, after=last, limit=limit)]
    return Page([row.value for row in rows], rows[-1].key if rows else "")


async def welcome_users() -> None:
    """Runs in every worker. Each user gets the credit once, whichever process dies."""

    async def add_credit(job: neumann.Job, tx: neumann.Transaction) -> None:
        table = tx.table("users", User)
        if row := await table.get(job.value):
            table.put(row.key, replace(row.value, credit=row.value.credit + 5))
        tx.complete(job)

    while True:
        try:
            async with db.queue("welcome").take() as job:
                await db.transact(partial(add_credit, job))
        except Exception:
            log.exception("no credit was confirmed; an unfinished job is delivered again")
            await asyncio.sleep(1)


async def count_users(held: neumann.Held) -> None:
    """Runs in one worker at a time."""
    while True:
        count = await users.count()
        await db.batch([held.check, neumann.Put("census", "users", count)])
        await asyncio.sleep(float(os.environ.get("CENSUS_S", "60")))


@app.get("/census")
async def census() -> int:
    row = await db.get("census", "users")
    return int(row.value) if row else 0


@app.get("/ready")
async def ready() -> JSONResponse:
    status = await db.status()
    return JSONResponse({"verdict": status.verdict}, 503 if status.verdict == "DOWN" else 200)


@app.exception_handler(neumann.NeumannError)
async def store_error(request: Request, error: neumann.NeumannError) -> JSONResponse:
    """503 means that the write was not applied, and 504 that its outcome is unknown."""
    return JSONResponse({"error": str(error)}, error.http_status)
