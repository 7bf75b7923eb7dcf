"""Installs the leader's snapshot on a follower that needs log which the leader has dropped.

A replica is always opened from the disk. So the snapshot is fetched while the replica still runs. Then the
replica is closed, the snapshot is put in place (snapshot/install.py), and the replica is opened again.
"""

import asyncio

from neumann.env.files import is_full
from neumann.env.loggers import get_logger
from neumann.errors import FormatTooNew, NeumannError, Unavailable
from neumann.format.message import SnapshotOffer
from neumann.node.lifecycle.host import Host
from neumann.node.lifecycle.starter import AfterAttempt, Starter
from neumann.node.replica.replica import Replica
from neumann.storage.snapshot import install

log = get_logger(__name__)

_INSTALL_AGAIN_S = 1.0


class Installer:
    """Runs one install at a time, in a background task on the node's event loop."""

    def __init__(self, host: Host, starter: Starter) -> None:
        self._host = host
        self._starter = starter

    def accept(self, leader: str, offer: SnapshotOffer) -> None:
        """Start to install this snapshot, unless the node is busy. The leader repeats its offer."""
        host = self._host
        if not host.is_installing and not host.transition.locked() and host.replica is not None:
            host.begin_install()
            host.spawn(self._install(host.replica, leader, offer))

    async def _install(self, replica: Replica, leader: str, offer: SnapshotOffer) -> None:
        """Fetch the snapshot, and reopen the replica on it. If the fetch fails, a later offer tries again."""
        host = self._host
        try:
            fetched = await self._fetch(replica, leader, offer)
            point = fetched.manifest.point

            # A failed replica stays as it is: a diverged one must be neither replaced nor opened again
            # (R5 in docs/internals/architecture.md). One whose log has reached the snapshot needs no install.
            if replica.failure is not None or replica.holds(point):
                return
            await self._reopen_on(fetched, replica, leader)
        except (NeumannError, OSError) as error:
            # Once the replica is closed, only a full disk can be waited out. Other errors end the node.
            if host.replica is None:
                if not is_full(error):
                    raise
                self._starter.wait_for_space(error)
                self._starter.start_probing()
                return

            if isinstance(error, FormatTooNew):
                raise
            log.warning("snapshot %d could not be fetched: %s", offer.index, error)
            await asyncio.sleep(_INSTALL_AGAIN_S)
        finally:
            host.end_install()

    async def _reopen_on(self, fetched: install.FetchedSnapshot, replica: Replica, leader: str) -> None:
        """Close the replica, put the snapshot in place if it is still needed, and open a new replica."""
        host = self._host
        host.wait_because(f"installing the snapshot of {leader}", "wait")
        await host.close_replica(hand_over=False)
        if host.failed.done():  # The node has failed while the archiver was being closed.
            return

        # The replica has acknowledged frames until it was closed. Keep those after the snapshot.
        if not replica.holds(fetched.manifest.point):
            segment_bytes = host.config.wal.segment_bytes_max
            await host.io_thread.run(
                lambda: install.activate(host.env.disk, host.paths, fetched, segment_bytes)
            )
            log.info("installed snapshot %s of %s", fetched.manifest.snapshot_id, leader)

        attempt = await self._starter.open_replica()
        if attempt is AfterAttempt.RETRY:
            self._starter.start_probing()

    async def _fetch(self, replica: Replica, leader: str, offer: SnapshotOffer) -> install.FetchedSnapshot:
        """Fetch the snapshot from the first source that works, or raise the error of the last source."""
        host = self._host

        async def fetch(address: str) -> install.FetchedSnapshot:
            return await install.fetch(
                host.env.net,
                address,
                offer,
                host.env.disk,
                host.io_thread,
                host.paths,
                host.formation.progress.fetched,
                marks=host.formation.progress.marks,
            )

        *others, last = self._sources(replica, leader)
        for address in others:
            try:
                return await fetch(address)
            except FormatTooNew:
                raise
            except NeumannError as error:
                log.warning("snapshot %d could not be fetched from %s: %s", offer.index, address, error)
        return await fetch(last)

    def _sources(self, replica: Replica, leader: str) -> list[str]:
        """Return the addresses from which to fetch, in order and without duplicates.

        1. The leader, at the address that the replica knows.
        2. The leader's address in `peers`, because it may have moved by an entry that this replica lacks.
        3. The other members, which publish the same snapshots. They matter if the leader's copy is corrupt or
           its port is closed, because the leader may need this very node to commit.
        """
        if not (known := replica.address_of(leader)):
            raise Unavailable(f"the address of the leader {leader} is unknown", remedy="add it to node.peers")

        own = self._host.config.node
        members = [m.address for m in replica.raft.configuration.members if m.node_id != own.id and m.address]
        return [*dict.fromkeys([known, own.peers.get(leader, known), *members])]
