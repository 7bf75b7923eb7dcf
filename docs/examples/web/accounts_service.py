"""Accounts in a FastAPI service: transactions, typed rows, tuple keys, a queue, a counter and a leader.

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
        if await tx.get("emails", email):
            raise HTTPException(409, "this address is taken")
        tx.put("emails", email, str(user.id))
        tx.put("users_by_date", neumann.key(user.joined, user.id), None)
        tx.table("users", User).put(str(user.id), user)
        tx.queue("welcome").put(str(user.id))

    await db.transact(create)
    return user


@dataclass
class Page:
    users: list[User]
    after: str


@app.get("/users")
async def newest_users(after: str = "", limit: int = 20) -> Page:
    keys = [row.key async for row in db.scan("users_by_date", after=after, limit=limit, reverse=True)]
    rows = await users.get_many(str(neumann.split_key(key)[1]) for key in keys)
    return Page([row.value for row in rows if row], keys[-1] if keys else "")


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
        count = (
            (await db.query("SELECT count(*) FROM users")).rows[0][0] if "users" in await db.tables() else 0
        )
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
