"""Remembers on each node which location its timeline has used as `[backup] protect`.

An empty location is either new, as after a change of `protect`, or was wiped or unmounted, and it cannot show
which. So a node that has seen its timeline's history file there notes that in raft/archived
(archive/sent_files.py). Followers do so too, because the first node to find it empty may never have led.
"""

import asyncio
import contextlib
from functools import partial

from neumann.backends.location import normalize
from neumann.backup.archive.log_keys import key_of
from neumann.backup.archive.sent_files import SentFiles
from neumann.config import BackupConfig
from neumann.env.interfaces import Env
from neumann.errors import NeumannError
from neumann.format import names
from neumann.node.node import Node
from neumann.node.protection import job_requests
from neumann.node.protection.hedging import Calls
from neumann.node.replica.replica import Replica

_INTERVAL_S = 60.0
_PATIENCE_S = 3600.0


def is_noted(replica: Replica, location: str) -> bool:
    """Return whether this node has noted that its timeline uses the repository at `location`."""
    return replica.archiving.archiver.may_have_archived(_history_name(replica), location)


def note(replica: Replica, location: str) -> None:
    """Note that the repository at `location` has the history file of this node's timeline."""
    replica.archiving.archiver.note(_history_name(replica), location)


def last_archived_ns(replica: Replica, location: str) -> int:
    """Return the time of the last log that the cluster may have archived at `location`, or 0 if it has none.

    The Raft log says how far it is archived, but not where. Only a note of another location shows that this
    one is new. A node without a note may be one whose volume was never mounted.
    """
    if SentFiles(replica.env.disk, replica.paths).is_about_another(location):
        return 0
    # The time is unknown if the node has dropped the last archived segment, which its snapshot then covers.
    return replica.applier.lag.archived_time_ns or replica.manifest.time_ns


async def note_as_follower(node: Node, calls: Calls) -> None:
    """Look for the history file at each location that is not noted yet, once a minute, until cancelled."""
    while True:
        await asyncio.sleep(_INTERVAL_S)
        replica = node.replica
        settings = node.config.backup
        if replica is None or replica.leads or not settings.protect:
            continue

        # A follower needs no access to the repository, and reports a lack of it at its start.
        with contextlib.suppress(NeumannError):
            location = normalize(settings.protect)
            if is_noted(replica, location):
                continue
            look = partial(_has_file, node.env, settings, location, _history_name(replica))
            if await calls.run(look, _PATIENCE_S) and node.replica is replica:
                note(replica, location)


def _has_file(env: Env, settings: BackupConfig, location: str, name: str) -> bool:
    """Return whether the repository has this file in wal/. This blocks."""
    return job_requests.open_backend(env, settings, location).exists(key_of(name))


def _history_name(replica: Replica) -> str:
    return names.history_name(replica.identity.timeline)
