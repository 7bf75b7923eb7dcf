"""Finishes the compaction that was in progress in the backup of an automatic restore.

An application without a volume takes one backup in each run, and may stop before another marker installs the
compaction that this backup has chosen. Each run would then add a table file to all later restores. A new
timeline has one member, from which all others get their table files, so a restore may choose its layout (R5).

The application waits for the restore. So a large merge is left to the node, which chooses it again and runs
it while it serves, unless the number of table files shows that earlier runs were too short for that.
"""

from __future__ import annotations

from neumann.env.interfaces import Disk
from neumann.format import names
from neumann.format.helper_messages import MergeRequest
from neumann.format.manifest import Manifest, TableRef
from neumann.storage.store import compaction, helper_jobs

OVERDUE_FILES = 2 * compaction.FAN
"""A merge is overdue once its inputs and the newer table files are this many."""


def finish_compaction(
    disk: Disk, directory: str, backup: Manifest, reached: Manifest, spare: int
) -> Manifest:
    """`reached` with the compaction of `backup` installed. `directory` has its verified table files.

    A restore must not fail for the sake of a merge, so nothing changes unless `spare` bytes would stay free.
    """
    inputs = compaction.inputs_of(backup)
    # A long replay may have merged some of the inputs already.
    if backup.compaction is None or not set(inputs) <= set(reached.tables):
        return reached
    waiting_files = backup.tables.index(inputs[-1]) + 1
    is_overdue = waiting_files >= OVERDUE_FILES and not compaction.is_optional(backup)
    if not (compaction.is_small(inputs) or is_overdue):
        return reached
    if disk.free_bytes(directory) < spare + 2 * sum(table.raw_bytes for table in inputs):
        return reached
    params: MergeRequest = {
        "directory": directory,
        "block_bytes": backup.block_bytes,
        "inputs": [table.digest.hex() for table in inputs],
        "drop_tombstones": compaction.drops_tombstones(backup),
    }
    fields = helper_jobs.merge(disk, params)["table"]
    tables = compaction.install(reached.tables, backup.compaction, TableRef(*fields) if fields else None)
    for table in sorted(set(inputs) - set(tables)):
        disk.unlink(f"{directory}/{names.table_name(table.digest)}")
    return reached._replace(tables=tables)
