"""Shopping carts in a Flask application that needs no persistent volume.

The store is backed up continuously, and an empty directory is restored from the backups. A second instance
waits for the first to close the store, so deploy with a strategy such as Kubernetes' `Recreate`.

    export DATA_DIR=data BACKUPS=s3://backups/carts
    neumann-admin repo-create --repo $BACKUPS    # only before the first start
    gunicorn --preload --workers 4 flask_service:app
"""

import os

from flask import Flask

import neumann.sync
from neumann.errors import NeumannError, OutcomeUnknown, Paused, TooLarge, Unavailable

# With --preload this runs once, and the workers inherit the store. gunicorn's exit closes it.
db = neumann.sync.open(os.environ["DATA_DIR"], protect=os.environ["BACKUPS"], restore_if_missing=True)
app = Flask(__name__)


@app.errorhandler(Unavailable)
@app.errorhandler(Paused)
@app.errorhandler(OutcomeUnknown)
@app.errorhandler(TooLarge)
def store_error(error: NeumannError) -> tuple[dict[str, str], int]:
    """503 means that nothing was written, and 504 that the outcome is unknown.

    Any other error is a bug or needs an operator, so the framework logs it, and responds with 500.
    """
    return {"error": str(error)}, error.http_status


@app.post("/carts/<name>/<item>")
def add_item(name: str, item: str) -> list[str]:
    return db.update("carts", name, lambda items: [*(items or []), item])


@app.get("/carts")
def carts() -> dict[str, list[str]]:
    return {row.key: row.value for row in db.scan("carts")}


@app.get("/ready")
def ready() -> tuple[dict[str, str], int]:
    verdict = db.status().verdict
    return {"verdict": verdict}, 503 if verdict == "DOWN" else 200
