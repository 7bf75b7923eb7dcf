"""The crash tests find planted bugs: a missing sync, a wrong order, or an early acknowledgement.

`planted` patches a `Mutation` into the product: in one function, the source text `old` becomes `new`. Then
`witness` records a scenario (a "run" of runs.py), and `check_crashes` cuts the power after its disk changes.
One of the restarts must fail.
"""

from typing import NamedTuple

import pytest

from tests.campaigns.crash.enumerate import Bounds, Tally, check_crashes
from tests.campaigns.crash.runs import witness
from tests.campaigns.mutations.plant import Mutation, applies, planted

pytestmark = pytest.mark.integration

SEEDS_TRIED = 4
"""Whether a bug shows at all may depend on the timing of a run, so several seeds are tried."""


class Planted(NamedTuple):
    """A bug, and the run that finds it. Crashes are tried only after changes whose path contains `path`."""

    bug: Mutation
    run: str
    path: str = ""


BUGS = (
    Planted(
        Mutation(
            "frames are acknowledged before they are synced",
            module="neumann.storage.wal.writer",
            function="LogWriter._drain",
            old="            self._file.sync()\n",
            new="",
        ),
        run="alone",
    ),
    Planted(
        Mutation(
            "answers go out before the disk has what they promise",
            module="neumann.node.replica.durability",
            function="Durability._write_batch",
            old="        floor = self._context",
            new="        self._send_replies(replies)\n        replies = []\n        floor = self._context",
        ),
        run="member",
    ),
    Planted(
        Mutation(
            "a file is renamed before its bytes are synced",
            module="neumann.env.files",
            function="write_new",
            old="        file.sync()\n",
            new="",
        ),
        run="alone",
    ),
    Planted(
        Mutation(
            "a rename is taken for durable",
            module="neumann.env.files",
            function="write_durable",
            old="    disk.sync_dir(posixpath.dirname(path))\n",
            new="",
        ),
        run="alone",
    ),
    Planted(
        Mutation(
            "a new segment's name is taken for durable",
            module="neumann.storage.wal.writer",
            function="LogWriter._create",
            old="        self._disk.sync_dir(self._directory)\n",
            new="",
        ),
        run="alone",
    ),
    Planted(
        Mutation(
            "a table is named by a manifest before it is synced",
            module="neumann.storage.store.table_writer",
            function="TableWriter.finish",
            old="        self._file.sync()\n",
            new="",
        ),
        run="alone",
        path="/store/",
    ),
    Planted(
        Mutation(
            "the mark stays above what a truncation cuts",
            module="neumann.node.replica.sync_mark",
            function="SyncMarkWriter.lower",
            old="        if highest.index <= mark.index:\n",
            new="        if True:\n",
        ),
        run="member",
        path="/raft/wal",
    ),
    Planted(
        Mutation(
            "an install's journal goes before what it moved is durable",
            module="neumann.storage.snapshot.renames",
            function="_move_new_state",
            old="    _sync_parents(disk, paths, journal.place)\n",
            new="",
        ),
        run="member",
        path="/scratch/old",
    ),
    Planted(
        Mutation(
            "an install moves files before its journal is durable",
            module="neumann.storage.snapshot.renames",
            function="run",
            old="    write_durable(disk, paths.journal, journal_format.encode(journal))\n"
            "    _swap(disk, paths, journal)\n",
            new="    for source, target in (*journal.aside, *journal.place):\n"
            "        _move(disk, paths, source, target)\n"
            "    write_durable(disk, paths.journal, journal_format.encode(journal))\n"
            "    _swap(disk, paths, journal)\n",
        ),
        run="member",
        path="/scratch/old",
    ),
    Planted(
        Mutation(
            "a vote is written and not synced",
            module="neumann.storage.wal.slots",
            function="TwoSlotFile.write",
            old="                self._file.sync()\n",
            new="",
        ),
        run="member",
        path="/raft/wal/",
    ),
    Planted(
        Mutation(
            "a restore links a file that nobody has synced",
            module="neumann.env.files",
            function="sync_and_link",
            old="    sync_file(disk, source)\n",
            new="",
        ),
        run="restored",
    ),
    Planted(
        Mutation(
            "a start takes a copied directory for durable",
            module="neumann.node.replica.opening",
            function="_open_replica",
            old="    file_system.sync_state(disk, paths, manifest, wal, published)\n",
            new="",
        ),
        run="moved",
    ),
)


@pytest.mark.release("planted")
@pytest.mark.parametrize("case", BUGS, ids=lambda case: case.bug.name)
def test_a_planted_bug_is_found(case: Planted) -> None:
    bounds = Bounds(path=case.path, subsets=24, torn=2)

    with planted(case.bug), pytest.raises((Exception, pytest.fail.Exception)) as failure:
        for seed in range(1, SEEDS_TRIED + 1):
            check_crashes(witness(case.run, seed), bounds, Tally())

    # Only a failed restart gets a note, which says where the power was cut.
    assert failure.value.__notes__


def test_each_patch_still_applies():
    assert [case.bug.name for case in BUGS if not applies(case.bug)] == []
