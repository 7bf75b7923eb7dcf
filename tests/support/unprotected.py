"""Gives a stopped, protected store writes that its repository lacks, without the waits of an outage."""

import contextlib
import os

import neumann.sync
from neumann.env import local


@contextlib.contextmanager
def open_unprotected(data_dir, **options):
    """Open the store without `protect`, and with its notes of protection hidden, so that it takes writes.

    It ends like a store that was killed during an outage.
    """
    notes = list(filter(os.path.exists, local.protection_notes(os.fspath(data_dir))))
    for note in notes:
        os.rename(note, f"{note}-hidden")
    try:
        with neumann.sync.open(data_dir, **options) as db:
            yield db
    finally:
        for note in notes:
            os.rename(f"{note}-hidden", note)
