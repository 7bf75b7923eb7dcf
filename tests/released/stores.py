"""Helpers for the tests that open an unpacked store of an earlier release."""

from tests.support.cluster import BIN, must


def rows(db, table):
    return {row.key: row.value for row in db.scan(table)}


def revert(file, *flags):
    """Revert the changes in `file` with neumann-admin, in the store ./data."""
    must([BIN / "neumann-admin", "revert", "--input", file, *flags, "--confirm", "--data-dir", "data"])
