"""Shopping carts in a Flask application that needs no persistent volume.

The store is backed up continuously, and an empty directory is restored from the backups. In a rolling
deployment, the new instance reports ready while it waits for the old one, and holds its requests until then.

    export DATA_DIR=data BACKUPS=s3://backups/carts
    neumann-admin repo-create --repo $BACKUPS    # only before the first start
    gunicorn --workers 2 --threads 32 --keep-alive 0 --graceful-timeout 60 flask_service:app

Each held request takes a thread, so allow enough of them, here and in THREADS. Without --keep-alive 0, an
idle connection keeps gunicorn 24 to 26 from stopping. Leave out --preload: a thread does not survive a fork.
"""

import os
import threading
from concurrent.futures import Future

from flask import Flask

import neumann.sync
from neumann.errors import NeumannError, OutcomeUnknown, Paused, TooLarge, Unavailable

HOLD_S = 90  # how long a request waits for the store to open; Render stops the old instance after 60 s
THREADS = 32  # gunicorn's --threads

app = Flask(__name__)
holding = threading.Semaphore(THREADS - 4)  # The other threads answer the health check.
opened: Future[neumann.sync.Store] = Future()
found_predecessor = threading.Event()


def open_store() -> None:
    """Runs in a thread, so that /ready responds in the meantime. The worker's exit closes the store."""
    try:
        store = neumann.sync.open(
            os.environ["DATA_DIR"],
            protect=os.environ["BACKUPS"],
            restore_if_missing=True,
            wait_s=1200,  # long enough for the platform to stop the old instance
            on_in_use=found_predecessor.set,
        )
        opened.set_result(store)
    except Exception:
        if threading.main_thread().is_alive():  # Otherwise, the worker's exit has interrupted `open`.
            app.logger.exception("the store could not be opened")
            os._exit(3)  # For this code, gunicorn stops instead of starting another worker.


threading.Thread(target=open_store, daemon=True).start()


def db() -> neumann.sync.Store:
    if opened.done():
        return opened.result()

    if not holding.acquire(blocking=False):
        raise Unavailable("too many requests wait for the store to open")
    try:
        return opened.result(HOLD_S)
    except TimeoutError:
        raise Unavailable("the store is not open yet") from None
    finally:
        holding.release()


@app.errorhandler(Unavailable)
@app.errorhandler(Paused)
@app.errorhandler(OutcomeUnknown)
@app.errorhandler(TooLarge)
def store_error(error: NeumannError) -> tuple[dict[str, str], int, dict[str, str]]:
    """503 means that nothing was written, and 504 that the outcome is unknown.

    Any other error is a bug or needs an operator, so the framework logs it, and responds with 500.
    """
    # The text is for the operator only: it names paths, peers and commands.
    app.logger.warning("%s", error)
    headers = {"Retry-After": "5"} if error.http_status == 503 else {}
    return {"error": error.code}, error.http_status, headers


@app.post("/carts/<name>/<item>")
def add_item(name: str, item: str) -> list[str]:
    return db().update("carts", name, lambda items: [*(items or []), item])


@app.get("/carts")
def carts() -> dict[str, list[str]]:
    return {row.key: row.value for row in db().scan("carts")}


@app.get("/ready")
def ready() -> dict[str, str]:
    """The platform stops the old instance when this succeeds, which it never does with a wrong key."""
    if opened.done():
        db().ready(wait_s=1)
        return {"store": "open"}
    if found_predecessor.is_set():
        return {"store": "waiting"}
    raise Unavailable("the store is not open yet")
