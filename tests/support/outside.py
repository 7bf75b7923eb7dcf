"""Lets the function of a transaction act as another client of its store, in order to cause a conflict."""

from collections.abc import Iterator
from contextlib import contextmanager

from neumann.client import escapes


@contextmanager
def as_another_client() -> Iterator[None]:
    """Allow direct calls of the store in this block. Unlike a new task, that changes no schedule."""
    token = escapes._runs.set(())
    try:
        yield
    finally:
        escapes._runs.reset(token)
