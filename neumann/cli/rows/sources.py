"""Chooses where get, scan, query and export read their rows: in files, in the archive, or on a node."""

from __future__ import annotations

from typing import TYPE_CHECKING

from neumann.cli import unserved
from neumann.cli.call import Call
from neumann.cli.options import ArchiveOptions, TargetOptions
from neumann.errors import NeumannError, Unavailable

if TYPE_CHECKING:
    from neumann.offline.past import PastState


def state_in_files(
    call: Call,
    archive: ArchiveOptions,
    target: TargetOptions,
    *,
    data_dir: str | None = None,
    snapshot: str | None = None,
    stale: bool = False,
    refusal: type[NeumannError] = Unavailable,
) -> PastState | None:
    """Open the rows that the options select, or return None if the command has to ask a node.

    `data_dir` is the command's own --data-dir, which `call` has only if a node process runs there. `refusal`
    is passed to `unserved.read_files`.
    """
    names_directory = data_dir is not None and call.node_dir is None
    names_files = names_directory or snapshot is not None or archive.is_given or target.is_given
    store = None if names_files else unserved.read_files(call, refusal=refusal)
    if not names_files and store is None:
        return None

    from neumann.cli.offline import open_state, state_of  # This takes longer than a request to a node.

    if store is not None:
        return state_of(store)
    return open_state(call, archive, target, data_dir=data_dir, snapshot=snapshot, stale=stale)
