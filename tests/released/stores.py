"""Helpers for the tests that open an unpacked store of an earlier release."""

import pytest

from tests.support.cli import run_admin


def rows(db, table):
    return {row.key: row.value for row in db.scan(table)}


def revert(file, *flags):
    """Revert the changes in `file` with neumann-admin, in the store ./data."""
    words = ("revert", "--input", file, *flags, "--confirm", "--data-dir", "data")
    reverted = run_admin(words, {}, pytest.MonkeyPatch())
    assert reverted.code == 0, reverted
