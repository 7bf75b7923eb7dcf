"""Forwards the old names of modules, so that pickles of public values stay readable.

A pickle names the module that defined each class in the release that wrote it. If that module has since been
moved, an import hook provides an empty stand-in, whose `__getattr__` fetches the class from its new place.
The table also lists modules that still exist, so that moving one later breaks nothing.
tests/released/test_old_pickles.py loads the pickles of every release.
"""

from __future__ import annotations

import importlib
import sys
from functools import partial
from importlib.machinery import ModuleSpec
from types import ModuleType

_PREFIX = "neumann."
_PUBLIC = "neumann"
FORWARDS = {
    # Public values.
    "backup.copy": _PUBLIC,
    "backup.drill": _PUBLIC,
    "backup.expire": _PUBLIC,
    "backup.files.check_records": _PUBLIC,
    "backup.listing": _PUBLIC,
    "backup.manage": _PUBLIC,
    "backup.take": _PUBLIC,
    "backup.verify": _PUBLIC,
    "changes.bounds": _PUBLIC,
    "client.held": _PUBLIC,
    "client.jobs": _PUBLIC,
    "client.locks": _PUBLIC,
    "client.locks.held": _PUBLIC,
    "client.models": _PUBLIC,
    "client.queues.job": _PUBLIC,
    "client.revert": _PUBLIC,
    "client.row_change": _PUBLIC,
    "client.rows": _PUBLIC,
    "client.typed.models": _PUBLIC,
    "client.undo.revert": _PUBLIC,
    "client.undo.row_change": _PUBLIC,
    "client.undo.source": _PUBLIC,
    "client.watch": _PUBLIC,
    "format.compact_result": _PUBLIC,
    "format.job_states": _PUBLIC,
    "format.one_of": _PUBLIC,
    "format.status": _PUBLIC,
    "offline.changes.bounds": _PUBLIC,
    "offline.changes.result": _PUBLIC,
    "offline.changes.transactions": _PUBLIC,
    "offline.repository": _PUBLIC,
    "query.statement": _PUBLIC,
    "repository": _PUBLIC,
    "storage.query.statement": _PUBLIC,
    "storage.wal.segment_file": _PUBLIC,
    "wal.segment_file": _PUBLIC,
    # Values that a public one contains.
    "archive.log_check": "neumann.backup.archive.log_check",
    "archive.timelines": "neumann.backup.archive.timelines",
    "backup.check_records": "neumann.backup.files.check_records",
    "backup.repository": "neumann.backup.files.repository",
    "backup.restorable.path": "neumann.backup.restorable.survey",
    "backup.restore.content": "neumann.backup.replay.content",
    "backup.restore.path": "neumann.backup.restorable.path",
    "backup.restore.replay": "neumann.backup.replay.content",
    "backup.restore.survey": "neumann.backup.restorable.survey",
    "restore.path": "neumann.backup.restorable.path",
    "restore.replay": "neumann.backup.replay.content",
    "snapshot.publish": "neumann.storage.snapshot.publish",
}
"""A module's name in a pickle, below `neumann` -> the module that has its classes today."""


def install() -> None:
    """Install the import hook. It comes last, so it only handles modules that no longer exist."""
    sys.meta_path.append(_Forwarder())


def forwarded(module: str, name: str) -> object:
    """Return the class `name` that `module` once defined, from the module that has it today.

    A module that still exists, but has lost a class, sets `__getattr__ = partial(forwarded, __name__)`.
    """
    target = FORWARDS.get(module.removeprefix(_PREFIX))
    is_class_name = name[:1].isupper()
    if target is None or not is_class_name:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    return getattr(importlib.import_module(target), name)


class _Forwarder:
    """The import hook: finds and loads a stand-in for each module in FORWARDS, and for its packages."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if not name.startswith(_PREFIX):
            return None
        old_name = name.removeprefix(_PREFIX)
        is_package = any(listed.startswith(f"{old_name}.") for listed in FORWARDS)
        if not (is_package or old_name in FORWARDS):
            return None
        # Subclassing importlib.abc.Loader would slow down every start.
        return ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Return None, so that Python creates an ordinary module."""

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = partial(forwarded, module.__name__)
