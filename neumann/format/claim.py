"""The record with which a cluster claims a repository. See backup/archive/claim.py."""

from typing import NamedTuple

from neumann.errors import Corrupt
from neumann.format import history as history_format
from neumann.format import record
from neumann.format.fields import checked
from neumann.format.history import History

_MAGIC = b"NEUCLM01"


class RepositoryClaim(NamedTuple):
    """Identifies the cluster that owns a repository.

    Attributes:
        history: The history of the owner's first timeline.
        is_first_start: False if the owner began with restored data, or may have uploaded files before it
            wrote this record.
    """

    history: History
    is_first_start: bool


def encode(claim: RepositoryClaim) -> bytes:
    return record.encode(_MAGIC, [history_format.to_plain(claim.history), claim.is_first_start])


def decode(data: bytes, where: str) -> RepositoryClaim:
    """Decode a claim, or raise Corrupt. `where` names the file in errors."""
    try:
        history, is_first_start = checked(record.decode(_MAGIC, data, where), (tuple, bool))
        return RepositoryClaim(history_format.from_plain(history), is_first_start)
    except ValueError as error:
        raise Corrupt(f"{where}: not a claim: {error}") from error
