"""Shopping carts in a FastAPI service that needs no persistent volume.

The store is backed up continuously, and an empty directory is restored from the backups. In a rolling
deployment, the new instance reports ready while it waits for the old one, and holds its requests until then.

    export DATA_DIR=data BACKUPS=s3://backups/carts
    neumann-admin repo-create --repo $BACKUPS    # only before the first start
    uvicorn fastapi_without_a_volume:app
"""

import asyncio
import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import Depends, FastAPI, Request
from fastapi.responses import JSONResponse

import neumann
from neumann.errors import NeumannError, OutcomeUnknown, Paused, TooLarge, Unavailable

log = logging.getLogger(__name__)

HOLD_S = 90  # how long a request waits for the store to open; Render stops the old instance after 60 s
GRACE_S = 5  # how long a running job may delay `close`, and with it the requests that the successor holds

opened = asyncio.Event()
found_predecessor = asyncio.Event()
db = neumann.open(
    os.environ["DATA_DIR"],
    protect=os.environ["BACKUPS"],
    restore_if_missing=True,
    wait_s=1200,  # long enough for the platform to stop the old instance
    on_in_use=found_predecessor.set,
)


async def send_receipt(job: neumann.Job[str]) -> None:
    print(f"sending a receipt for the cart {job.value}")


async def open_and_work() -> None:
    try:
        await db
        opened.set()
        await db.queue("receipts").work(send_receipt, grace_s=GRACE_S)
    except Exception:
        log.exception("the store could not be opened, or its worker has failed")
        try:
            await db.close()  # This uploads the last writes, which the disk does not keep.
        finally:
            os._exit(3)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    """Opens the store in a task, so that /ready responds in the meantime.

    It is closed here, because uvicorn ends a worker by raising SIGTERM again, so atexit does not run.
    """
    task = asyncio.create_task(open_and_work())
    yield
    task.cancel()
    await asyncio.wait([task])  # A running job gets its grace period before the store closes.
    await db.close()


async def wait_until_open() -> None:
    try:
        await asyncio.wait_for(opened.wait(), HOLD_S)
    except TimeoutError:
        raise Unavailable("the store is not open yet") from None


app = FastAPI(lifespan=lifespan)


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


@app.post("/carts/{name}/{item}", dependencies=[Depends(wait_until_open)])
async def add_item(name: str, item: str) -> list[str]:
    return await db.update("carts", name, lambda items: [*(items or []), item])


@app.post("/receipts/{name}", dependencies=[Depends(wait_until_open)])
async def request_receipt(name: str) -> str:
    return await db.queue("receipts").put(name)


@app.get("/carts", dependencies=[Depends(wait_until_open)])
async def carts() -> dict[str, list[str]]:
    return {row.key: row.value async for row in db.scan("carts")}


@app.get("/ready")
async def ready() -> dict[str, str]:
    """The platform stops the old instance when this succeeds, which it never does with a wrong key."""
    if opened.is_set():
        await db.ready(wait_s=1)
        return {"store": "open"}
    if found_predecessor.is_set():
        return {"store": "waiting"}
    raise Unavailable("the store is not open yet")
