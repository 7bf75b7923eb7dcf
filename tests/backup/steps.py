"""Stops before any step that changes a repository: to kill the program there, or to let another one run."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from neumann.backends.s3 import S3Backend
from neumann.env.disk import RealDisk

_ON_DISK = ("rename", "link", "unlink", "remove_tree")
_IN_STORE = ("put_object", "delete_object", "delete_objects", "complete_multipart_upload")


class Killed(BaseException):
    """The program was killed. No clean-up of it changes anything any more."""


@contextmanager
def before_step(number: int, act: Callable[[], None]) -> Iterator[list[int]]:
    """Call `act` before the step with this number, which counts from 0. The list that this yields has an item
    for each step that was begun. After Killed every further step is refused too."""
    begun: list[int] = []
    is_acting = is_dead = False

    def step() -> None:
        nonlocal is_acting, is_dead
        if is_acting:
            return
        if is_dead:
            raise Killed
        begun.append(len(begun))
        if len(begun) - 1 == number:
            is_acting = True
            try:
                act()
            except Killed:
                is_dead = True
                raise
            finally:
                is_acting = False

    def stepping(change: Callable[..., Any]) -> Callable[..., Any]:
        def run(*args: Any, **options: Any) -> Any:
            step()
            return change(*args, **options)

        return run

    def asking(self: S3Backend, operation: str, *args: Any, **options: Any) -> Any:
        if operation in _IN_STORE:
            step()
        return request(self, operation, *args, **options)

    request = S3Backend._request
    with pytest.MonkeyPatch.context() as patch:
        for name in _ON_DISK:
            patch.setattr(RealDisk, name, stepping(getattr(RealDisk, name)))
        patch.setattr(S3Backend, "_request", asking)
        yield begun


def kill() -> None:
    """An act."""
    raise Killed
