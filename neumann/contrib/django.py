"""A cache backend for Django, which also holds sessions (docs/guides/frameworks.md)."""

from __future__ import annotations

import pickle
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

import neumann.sync
from neumann.errors import ConditionFailed
from neumann.format.command import EXPIRES_S_MAX

_CLUSTER = "neumann://"
_stores: dict[tuple[str, str], neumann.sync.Store] = {}
"""Django creates a backend for each thread or request. They share a store, until the process ends."""


class NeumannCache(BaseCache):  # type: ignore[misc]
    """LOCATION is a directory, or `neumann://h1:7878,h2:7878`. OPTIONS has `table`, and the arguments of
    `neumann.open` or `neumann.connect`."""

    def __init__(self, location: object, params: dict[str, Any]) -> None:
        super().__init__(params)
        self._location, self._options = str(location), dict(params.get("OPTIONS", {}))
        self._table = self._options.pop("table", "django_cache")

    @property
    def _db(self) -> neumann.sync.Store:
        identity = self._location, repr(sorted(self._options.items()))
        if identity not in _stores:
            if self._location.startswith(_CLUSTER):
                db = neumann.sync.connect(self._location.removeprefix(_CLUSTER), **self._options)
            else:
                db = neumann.sync.open(self._location, **{"shared": True, **self._options})
            if _stores.setdefault(identity, db) is not db:  # another thread was faster
                db.close()
        return _stores[identity]

    def get(self, key: str, default: Any = None, version: int | None = None) -> Any:
        row = self._db.get(self._table, self.make_and_validate_key(key, version))
        return default if row is None else _load(row.value)

    def get_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        names = {self.make_and_validate_key(key, version): key for key in keys}
        return {names[row.key]: _load(row.value) for row in self._db.get_many(self._table, names) if row}

    def set(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        self._write(self.make_and_validate_key(key, version), _dump(value), timeout)

    def add(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        try:
            self._write(self.make_and_validate_key(key, version), _dump(value), timeout, if_absent=True)
        except ConditionFailed:
            return False
        return True

    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        key = self.make_and_validate_key(key, version)
        while row := self._db.get(self._table, key):
            with suppress(ConditionFailed):
                self._write(key, row.value, timeout, if_revision=row.revision)
                return True
        return False

    def delete(self, key: str, version: int | None = None) -> bool:
        return self.touch(key, 0, version)

    def incr(self, key: str, delta: int = 1, version: int | None = None) -> Any:
        def add(stored: Any) -> Any:
            if stored is None:
                raise ValueError(f"Key '{key}' not found")
            return _dump(_load(stored) + delta)

        return _load(
            self._db.update(self._table, self.make_and_validate_key(key, version), add, keep_expiry=True)
        )

    async def aincr(self, key: str, delta: int = 1, version: int | None = None) -> Any:
        """Django's own is a get and a set, which loses increments and resets the expiry."""
        return await sync_to_async(self.incr)(key, delta, version)

    def clear(self) -> None:
        self._db.delete_all(self._table)

    def _write(
        self, key: str, stored: Any, timeout: Any, *, if_absent: bool = False, if_revision: int | None = None
    ) -> None:
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        if seconds is None or seconds > 0:
            expires_in = seconds and min(seconds, EXPIRES_S_MAX)
            self._db.batch([neumann.Put(self._table, key, stored, if_absent, if_revision, expires_in)])
        elif if_absent:
            self._db.batch([neumann.Check(self._table, key, if_absent=True)])
        else:
            self._db.delete(self._table, key, if_revision=if_revision)


def _dump(value: Any) -> int | bytes:
    """Integers stay readable for SQL and `increment`."""
    return value if type(value) is int and abs(value) < 2**63 else pickle.dumps(value)


def _load(stored: int | bytes) -> Any:
    return stored if isinstance(stored, int) else pickle.loads(stored)
