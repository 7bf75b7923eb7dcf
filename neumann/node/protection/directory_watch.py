"""Checks whether this member sees the newest archived file in its archive directory, and may write there.

The member reports the result to the leader (own_setup.py), so that a missing mount is noticed before a
failover. The check writes nothing, and sends no request to S3 or over ssh.

Looking only for the history file would show less: an outdated copy of the archive has it too, and a cleanup
by age deletes it. A shell does the check, because it expands a path as it does for archive_command, and can
be killed if the mount hangs.
"""

import asyncio
import contextlib
import shlex
from collections.abc import AsyncIterator

from neumann.backup.archive import copy_command
from neumann.backup.archive.command import substitute
from neumann.config import Config
from neumann.env.interfaces import CommandEnd
from neumann.env.loggers import get_logger
from neumann.format import names
from neumann.format.backup_setup import MISSING, UNCHECKED, UNRESPONSIVE, UNWRITABLE
from neumann.node.node import Node
from neumann.node.replica.replica import Replica

_log = get_logger("neumann.protection")
_TICK_S = 1.0
_INTERVAL_S_MIN = 10.0
_INTERVAL_S_MAX = 30.0
_KILL_S = 60.0
"""The shell is killed after this long."""
_EXIT_S = 0.5
"""How long a cancelled check waits for its shell to exit."""

# A command may name several files, such as a temporary one that it renames. Any of them counts,
# unless it is empty, as is the marker that `touch /done/%f` leaves only on the leader.
# The exit status is 10 if one exists, and 11 if none does. An unwritable directory adds 2.
_SCRIPT = """
result=11
for file in {files}; do
    if test -f "$file" && test -s "$file"; then result=10; break; fi
done
test -w "${{file%/*}}/" || result=$((result + 2))
exit $result
"""
_RESULTS = {10: (), 11: (MISSING,), 12: (UNWRITABLE,), 13: (MISSING, UNWRITABLE)}
"""The obstacles that each exit status of the script stands for."""


class DirectoryWatch:
    """Repeats the check every 10 to 30 s: early after a new segment, a reload or a changed result.

    A single node never checks. The state belongs to the node's event loop.

    Attributes:
        obstacles: What the last check found, such as MISSING. None if there is nothing to check.
    """

    def __init__(self, node: Node) -> None:
        self.obstacles: tuple[str, ...] | None = None
        self._node = node

    async def run(self) -> None:
        """Work until cancelled."""
        node = self._node
        loop = asyncio.get_running_loop()
        while True:
            config = node.config
            name = _newest_archived(node.replica)
            started_s = loop.time()
            before = self.obstacles
            if name and (files := expected_files(config, name)):
                await self.check(files)
                await asyncio.sleep(started_s + _INTERVAL_S_MIN - loop.time())
            else:
                self.obstacles = None

            if self.obstacles != before:
                continue  # Confirm a new result soon: the file may have been about to arrive, or to leave.

            # Sleep until the next check is due, the configuration is reloaded, or a newer file is archived.
            due_s = started_s + _INTERVAL_S_MAX
            while node.config is config and _newest_archived(node.replica) == name and loop.time() < due_s:
                await asyncio.sleep(_TICK_S)

    async def check(self, files: list[str]) -> None:
        """Run the script on these files, and update `obstacles`.

        The call lasts as long as its shell, so shells cannot pile up on a hung mount.
        """
        script = _SCRIPT.format(files=" ".join(files))
        async with _running_shell(self._node, script) as shell:
            await asyncio.wait([shell], timeout=_INTERVAL_S_MIN)
            if not shell.done():
                self.obstacles = (UNRESPONSIVE,)
            end = await asyncio.shield(shell)

        if end.status in _RESULTS:
            self.obstacles = _RESULTS[end.status]
        elif end.reason != "timeout" and self.obstacles != (UNCHECKED,):
            self.obstacles = (UNCHECKED,)
            _log.warning("this node could not check its archive directory: %s", end.stderr_tail or end.reason)


async def sees_snapshot(node: Node, location: str) -> bool:
    """Return whether a local repository is known to have a snapshot. The call lasts as long as its shell.

    A thread that is stuck in a hung mount would keep the node's process from exiting, and a shell does not.
    """
    script = f"ls -d {shlex.quote(location)}/{names.SNAPSHOTS}/[0-9]*-*[0-9]"
    async with _running_shell(node, script) as shell:
        return (await asyncio.shield(shell)).reason == "ok"


@contextlib.asynccontextmanager
async def _running_shell(node: Node, script: str) -> AsyncIterator[asyncio.Future[CommandEnd]]:
    """Run a script that may hang, and kill it at the end of the block. Await it through `asyncio.shield`."""
    shell = asyncio.ensure_future(node.env.run_command(script, node.paths.root, _KILL_S))
    try:
        yield shell
    finally:
        was_running = shell.cancel()
        if was_running:
            await asyncio.wait([shell], timeout=_EXIT_S)
            shell.cancel()  # Stop waiting: on a hung mount, even a killed process may not end.


def _newest_archived(replica: Replica | None) -> str:
    """Return the name of the file to look for.

    The name is empty for a single node, while archiving is off, and if the log no longer has that file.
    """
    if replica is None or replica.has_ended or replica.raft.is_alone or not replica.state.archiving.on:
        return ""

    history = replica.manifest.history
    through = replica.state.archiving.through
    if through <= history.base.index:
        return names.history_name(history.timeline)
    first_index = replica.wal.segment_at(through).first_index
    return names.segment_name(history.timeline, first_index) if first_index <= through else ""


def expected_files(config: Config, name: str) -> list[str]:
    """Return the local paths at which this node would archive the file `name`, as words for a shell."""
    if config.backup.protect.startswith("/"):
        wal = f"{names.ENCRYPTED}/{names.WAL}" if config.backup.encryption_key_file else names.WAL
        return [shlex.quote(f"{config.backup.protect}/{wal}/{name}")]

    files = copy_command.local_files(config.wal.archive_command)
    # A command substitution runs a program, which might write or use the network.
    return [substitute(file, name, name) for file in files if "$(" not in file and "`" not in file]
