"""Warnings about calls that work, but probably not as the application intends."""

from __future__ import annotations

import logging

log = logging.getLogger("neumann.client")
_SUBJECTS_MAX = 1000
"""For each message. The names of tables and fields may be data, and so have no end."""


class Warnings:
    """Logs each warning of a store once. Any thread may use it."""

    def __init__(self) -> None:
        self._logged: dict[str, dict[tuple[object, ...], object]] = {}

    def once(self, message: str, *subject: object) -> None:
        """`subject` fills in the message, and names a place or a field. It must not have a row's values."""
        logged = self._logged.setdefault(message, {})
        call = object()
        if len(logged) < _SUBJECTS_MAX and logged.setdefault(subject, call) is call:
            log.warning(message, *subject)
