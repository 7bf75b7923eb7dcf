"""The crash tests find planted bugs: a missing sync, a wrong order, an early answer.

Each bug is planted in the product. Then a run is recorded, and a bounded part of its beginnings is tried.
"""

from __future__ import annotations

from typing import NamedTuple

import pytest

from tests.campaigns.crash.enumerate import Bounds, Tally, go_through
from tests.campaigns.crash.runs import witness
from tests.campaigns.mutations.plant import Mutation, applies, planted

pytestmark = pytest.mark.integration

RUNS_TRIED = 4
"""More seeds: whether a bug shows at all may depend on what coincided in a run."""


class Planted(NamedTuple):
    """A bug, the run in which it is found, and the paths whose changes are tried."""

    bug: Mutation
    run: str
    path: str = ""


BUGS = (
    Planted(
        Mutation(
            "frames are acknowledged before they are synced",
            "neumann.storage.wal.writer",
            "Writer._drain",
            "            self._file.sync()\n",
            "",
        ),
        "alone",
    ),
    Planted(
        Mutation(
            "answers go out before the disk has what they promise",
            "neumann.node.replica.durability",
            "Durability._write_batch",
            "        floor = self._context",
            "        self._send_replies(replies)\n        replies = []\n        floor = self._context",
        ),
        "member",
    ),
    Planted(
        Mutation(
            "a file is renamed before its bytes are synced",
            "neumann.env.files",
            "write_new",
            "        file.sync()\n",
            "",
        ),
        "alone",
    ),
    Planted(
        Mutation(
            "a rename is taken for durable",
            "neumann.env.files",
            "write_durable",
            "    disk.sync_dir(posixpath.dirname(path))\n",
            "",
        ),
        "alone",
    ),
    Planted(
        Mutation(
            "a new segment's name is taken for durable",
            "neumann.storage.wal.writer",
            "Writer._create",
            "        self._disk.sync_dir(self._directory)\n",
            "",
        ),
        "alone",
    ),
    Planted(
        Mutation(
            "a table is named by a manifest before it is synced",
            "neumann.storage.store.table_writer",
            "TableWriter.finish",
            "        self._file.sync()\n",
            "",
        ),
        "alone",
        "/store/",
    ),
    Planted(
        Mutation(
            "the mark stays above what a truncation cuts",
            "neumann.node.replica.sync_mark",
            "SyncMarkWriter.lower",
            "        if highest.index <= mark.index:\n",
            "        if True:\n",
        ),
        "member",
        "/raft/wal",
    ),
    Planted(
        Mutation(
            "an install's journal goes before what it moved is durable",
            "neumann.storage.snapshot.renames",
            "_move_new_state",
            "    _sync_parents(disk, paths, journal.place)\n",
            "",
        ),
        "member",
        "/scratch/old",
    ),
    Planted(
        Mutation(
            "an install moves files before its journal is durable",
            "neumann.storage.snapshot.renames",
            "run",
            "    write_durable(disk, paths.journal, journal_format.encode(journal))\n"
            "    _swap(disk, paths, journal)\n",
            "    for source, target in (*journal.aside, *journal.place):\n"
            "        _move(disk, paths, source, target)\n"
            "    write_durable(disk, paths.journal, journal_format.encode(journal))\n"
            "    _swap(disk, paths, journal)\n",
        ),
        "member",
        "/scratch/old",
    ),
    Planted(
        Mutation(
            "a vote is written and not synced",
            "neumann.storage.wal.slots",
            "TwoSlotFile.write",
            "                self._file.sync()\n",
            "",
        ),
        "member",
        "/raft/wal/",
    ),
    Planted(
        Mutation(
            "a restore links a file that nobody has synced",
            "neumann.env.files",
            "sync_and_link",
            "    sync_file(disk, source)\n",
            "",
        ),
        "restored",
    ),
    Planted(
        Mutation(
            "a start takes a copied directory for durable",
            "neumann.node.replica.opening",
            "_open_replica",
            "    file_system.sync_state(disk, paths, manifest, wal, published)\n",
            "",
        ),
        "moved",
    ),
)


@pytest.mark.release("planted")
@pytest.mark.parametrize("case", BUGS, ids=lambda case: case.bug.name)
def test_a_planted_bug_is_found(case: Planted) -> None:
    with planted(case.bug), pytest.raises((Exception, pytest.fail.Exception)) as found:
        for seed in range(1, RUNS_TRIED + 1):
            go_through(witness(case.run, seed), Bounds(path=case.path, subsets=24, torn=2), Tally())
    assert found.value.__notes__


def test_each_patch_still_applies():
    assert [case.bug.name for case in BUGS if not applies(case.bug)] == []
