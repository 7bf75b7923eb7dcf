"""Runs the steps of `update`, `update_all` and `delete_all`, with the application's code between them."""

import asyncio
from collections.abc import Callable
from typing import Any

from neumann.client import arguments
from neumann.client.typed.sweep import Sweep
from neumann.client.writes import Update
from neumann.sync.transport import BlockingTransport, finish


def run_update[T](transport: BlockingTransport, update: Update, function: Callable[[Any], T]) -> T:
    """Do what `Update.run` does, but take turns with other threads instead of tasks."""
    transport.start()  # After a fork, this drops the turns of the parent's threads.
    with transport.runner.turns.turn(f"{update.table}/{update.key}"):
        while True:
            old_value = finish(update.read())
            try:
                value = arguments.call_plain(function, old_value)
            except Exception:
                if finish(update.was_outdated()):
                    continue
                raise

            if finish(update.write(value)):
                return value
            transport.wait(asyncio.sleep(update.backoff_s()))


def run_sweep(transport: BlockingTransport, sweep: Sweep) -> int:
    """Do what `Sweep.run` does."""
    with sweep.reporting():
        while finish(sweep.read()):
            sweep.collect_batch()
            while row := finish(sweep.write()):
                with sweep.updating(row):
                    run_update(transport, row, row.change)
            sweep.end_batch()
    return sweep.count
