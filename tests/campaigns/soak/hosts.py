"""The three machines of a run, each with a server in its own namespace, and the faults that they can have.

The last machine's data are on a small tmpfs, which can be filled and freed. The others' are on ext4 images,
which can be frozen and thawed. Meanwhile every writer hangs in the kernel, and can't even be killed. If the
machine has no loop devices, the data are in plain directories, and `freezable` is empty.

If a server ends without being told to, `ended` has a note of it: servers must survive everything that is done
to them here.
"""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
import signal
from pathlib import Path

from tests.campaigns.soak.world import Network, must
from tests.support.cluster import BIN, Cluster, Member, Sections

NODES = ("n1", "n2", "n3")
SMALL_DISK = "n3"
_PAGE_BYTES = 4096
_SMALL_DISK_BYTES = 256 * 1024 * 1024
_IMAGE_BYTES = 2 * 1024 * 1024 * 1024
SETTINGS: Sections = {
    "wal": {"segment_bytes_max": "4MiB", "retain_entries": 5000},
    "snapshot": {"interval_entries": 2000, "publish_interval_s": 5, "keep_age_min_s": 0},
    "store": {"disk_free_bytes_min": "16MiB"},
    "security": {"insecure": True},
}
"""These are small, so that segments, snapshots, compactions and installs happen within seconds."""


class Hosts:
    """The servers of one cluster. Use it only from the thread that made it, because servers end with it."""

    def __init__(self, network: Network, root: Path) -> None:
        self.network = network
        self.ended: list[str] = []
        addresses = {node: network.address(node) for node in NODES}
        self.cluster = Cluster(root, NODES, SETTINGS, addresses)
        self._paused: set[str] = set()
        small = self.cluster[SMALL_DISK].data
        must("mount", "-t", "tmpfs", "-o", f"size={_SMALL_DISK_BYTES}", "small-disk", small.parent)
        small.mkdir()
        self._ballast = small.parent / "ballast"
        self._frozen: set[str] = set()
        self.freezable = [node for node in NODES if node != SMALL_DISK and self._mount_image(node)]

    def _mount_image(self, node: str) -> bool:
        """Mount an ext4 image for that machine's data. False if there are no loop devices."""
        member = self.member(node)
        image = member.directory / "image"
        with image.open("wb") as file:
            file.truncate(_IMAGE_BYTES)
        must("mkfs.ext4", "-q", image)
        try:
            must("mount", "-o", "loop", image, member.data.parent)
        except OSError:
            return False
        member.data.mkdir()
        return True

    def member(self, node: str) -> Member:
        return self.cluster[node]

    def start(self, node: str) -> None:
        """Start its server, unless it runs."""
        self.look_for_ended()
        if not self.member(node).is_running():
            launcher = (*self.network.launcher(node), str(BIN / "neumann"))
            self.member(node).start("--bootstrap", launcher=launcher)

    async def kill(self, node: str) -> bool:
        """Send SIGKILL, and wait for the end. False if it doesn't run."""
        self.look_for_ended()
        process, self.member(node).process = self.member(node).process, None
        self._paused.discard(node)
        if process is None:
            return False
        process.send(signal.SIGKILL)
        await asyncio.to_thread(process.kill)  # a process may only end once its disk is thawed
        return True

    def pause(self, node: str) -> bool:
        """Send SIGSTOP, which stops all its threads. False if it doesn't run or is stopped already."""
        if not self.member(node).is_running() or node in self._paused:
            return False
        self._signal(node, signal.SIGSTOP)
        self._paused.add(node)
        return True

    def resume(self, node: str) -> None:
        """Send SIGCONT."""
        if node in self._paused:
            self._paused.remove(node)
            self._signal(node, signal.SIGCONT)

    async def freeze(self, node: str) -> None:
        """Freeze its disk, which then accepts and answers nothing."""
        self._frozen.add(node)
        await asyncio.to_thread(must, "fsfreeze", "--freeze", self.member(node).data.parent)

    def is_frozen(self, node: str) -> bool:
        """Whether its disk is frozen."""
        return node in self._frozen

    def thaw_all(self) -> None:
        """Thaw every disk."""
        while self._frozen:
            must("fsfreeze", "--unfreeze", self.member(self._frozen.pop()).data.parent)

    def _signal(self, node: str, number: signal.Signals) -> None:
        process = self.member(node).process
        assert process is not None
        process.send(number)

    def fill_disk(self, leave_bytes: int) -> None:
        """Fill the small disk, except for that many bytes."""
        with self._ballast.open("wb") as file:
            while (wanted := self._free_bytes() - leave_bytes) > 0:
                try:
                    os.posix_fallocate(file.fileno(), 0, wanted)
                except OSError as error:  # its server was faster
                    if error.errno != errno.ENOSPC:
                        raise
                    leave_bytes += _PAGE_BYTES
                else:
                    break

    def _free_bytes(self) -> int:
        found = os.statvfs(self._ballast.parent)
        return found.f_bavail * found.f_frsize

    def free_disk(self) -> None:
        """Make the room free again."""
        self._ballast.unlink(missing_ok=True)

    def wipe(self, node: str) -> None:
        """Give it an empty disk. Only while its server is down."""
        assert not self.member(node).is_running()
        for path in self.member(node).data.iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()

    def mend_all(self) -> None:
        """Restore the initial state, with every server running."""
        self.network.mend_all()
        self.free_disk()
        self.thaw_all()
        for node in NODES:
            self.resume(node)
            self.start(node)

    def close(self) -> None:
        """Stop every server, and release the disks."""
        self.network.mend_all()
        self.thaw_all()
        for node in NODES:
            self.resume(node)
        self.look_for_ended()
        self.cluster.stop()
        for node in (SMALL_DISK, *self.freezable):
            must("umount", self.member(node).data.parent)

    def look_for_ended(self) -> None:
        """Note servers that ended by themselves."""
        for member in self.cluster.members:
            process = member.process
            if process is not None and (code := process.exit_code()) is not None:
                member.process = None
                self._paused.discard(member.id)
                self.ended.append(f"{member.id} ended with {code}: {process.log_tail(3)}")

    def votes(self, node: str) -> bool:
        """Whether it reports that the configuration names it as a voter with its present disk."""
        member = self.member(node)
        if not member.is_running() or node in self._paused:
            return False
        try:
            answer = member.request("GET", "/admin/cluster", timeout_s=2.0)
        except OSError:
            return False
        if answer.status != 200:
            return False
        own = [one for one in answer.body["members"] if one["node_id"] == node and one["role"] == "voter"]
        return bool(own) and own[0]["storage_id"] == answer.body["storage_id"]

    def all_vote(self) -> bool:
        """Whether all of them vote."""
        return all(self.votes(node) for node in NODES)

    def leader(self) -> str:
        """The leader's name, as far as a quick look shows; else ""."""
        for member in self.cluster.running():
            if member.id not in self._paused:
                leader = member.status(timeout_s=0.5).get("leader")
                if leader in NODES:
                    return str(leader)
        return ""
