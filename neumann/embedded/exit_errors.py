"""Logs the failures of a store while the program exits, when no caller is left to handle them."""

from __future__ import annotations

from collections.abc import Callable

from neumann.env.loggers import get_logger
from neumann.errors import NeumannError

log = get_logger(__name__)


def attempt(location: str, work: Callable[[], None]) -> None:
    """Do some work for the store at this location, and report its failure."""
    try:
        work()
    except NeumannError as error:
        report(location, error)


def report(location: str, error: NeumannError) -> None:
    """Log a failure of the store at this location."""
    log.error(
        "the store %s failed at exit, so its last writes may be missing after a restore: %s", location, error
    )
