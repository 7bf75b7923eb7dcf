"""What the tests do with an unpacked store of an earlier release."""

from tests.support.cluster import BIN, must


def rows(db, table):
    return {row.key: row.value for row in db.scan(table)}


def revert(file, *flags):
    must([BIN / "neumann-admin", "revert", "--input", file, *flags, "--confirm", "--data-dir", "data"])
