"""A revert by writer agrees with a model of the merge, over random histories of two programs.

The programs `shop` and `script` write to the same rows, and the revert undoes the fields that `script`
changed. `Table` (merge_model.py) makes the writes: its `stored()` returns the real rows, and its `merged()`
the expected rows and conflicts. The model includes nested maps and expiry, and the tests cover undo files
too.
"""

import json
import random
import shlex
from contextlib import ExitStack
from itertools import pairwise

import pytest

import neumann.sync
from neumann.client.undo.revert import Revert
from neumann.progress import no_progress
from neumann.sync.transport import finish
from tests.offline.changes.merge_model import KEYS, Table, exact
from tests.support.cli import admin
from tests.support.repositories import created

pytestmark = pytest.mark.integration

__all__ = ["admin"]

PROGRAMS = ("shop", "script")


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    return tmp_path_factory.mktemp("merges")


@pytest.fixture(scope="module")
def programs(root):
    """A client of one shared embedded store for each program, by name."""
    options = {"protect": created(root / "repo"), "timeout_s": 60}
    with ExitStack() as stack:
        yield {
            name: stack.enter_context(neumann.sync.open(root / "data", writer=name, **options))
            for name in PROGRAMS
        }


def seeds(quick, total):
    """Return `total` seeds, of which all but the first `quick` run only before a release."""
    return [pytest.param(seed, marks=() if seed < quick else pytest.mark.release) for seed in range(total)]


def random_table(programs, name, seed, writes=40):
    """Return a new table with random writes of both programs, which have reached the repository."""
    rng = random.Random(seed)
    table = Table(programs, f"{name}{seed}", rng)
    for _ in range(writes):
        table.write(rng.choice(PROGRAMS), rng.choice(KEYS))
    programs["shop"].wait_protected()
    return table


@pytest.mark.parametrize("seed", seeds(quick=8, total=40))
def test_a_merge_beside_a_concurrent_writer_and_its_repetition(programs, root, seed):
    table = random_table(programs, "raced", seed)
    db = programs["shop"]
    fields = ["x", "prefs"] if seed % 4 == 3 else None
    changes = list(neumann.Repository(root / "repo").history(table.name, since=table.since, writer="script"))
    table.rng.shuffle(changes)
    revert = Revert(
        db.transport, lambda start: finish(start()), skip_conflicts=True, fields=fields, merge=True
    )

    with revert.spooled(changes):
        report = revert.check()

        # Between the check and the write, the shop writes to some of the rows that the revert will change.
        planned, _ = table.merged("script", fields)
        for key, row in exact(table.rows).items():
            if row != planned[key] and table.rng.random() < 0.5:  # The other rows are not read again.
                table.write("shop", key)
        revert.write(no_progress)

        expected, conflicts = table.merged("script", fields)
        assert table.stored() == expected
        assert sorted(conflict.change.index for conflict in report.conflicts) == conflicts
        assert report.reverted == sum(row != expected[key] for key, row in exact(table.rows).items())

    # A repetition has nothing left to revert, and finds the same conflicts.
    repeated = db.revert(changes, skip_conflicts=True, fields=fields, merge=True)
    assert repeated.reverted == 0
    assert sorted(change.index for change in repeated.conflicts) == conflicts


@pytest.mark.parametrize("seed", seeds(quick=2, total=10))
def test_the_printed_command_undoes_a_merge_and_keeps_later_writes(admin, programs, root, tmp_path, seed):
    table = random_table(programs, "undone", seed)
    words = "revert", "--writer", "script", "--table", table.name, "--skip-conflicts", "--confirm"
    done = admin(*words, "--data-dir", root / "data", "--undo-file", tmp_path / "undo")
    expected, _ = table.merged("script", fields=None)
    assert table.stored() == expected, done.err

    # The shop adds a field to every row.
    for key in KEYS:
        programs["shop"].update(table.name, key, lambda value: value | {"later": 1}, keep_expiry=True)
        table.rows[key] = table.rows[key] | {"later": 1}

    # The revert's last line is the command that undoes it.
    _program, *undo_command = shlex.split(done.out.splitlines()[-1])
    undone = admin(*undo_command, "--undo-file", tmp_path / "redo")
    assert table.stored() == exact(table.rows), undone.err


@pytest.mark.parametrize("seed", seeds(quick=1, total=4))
def test_each_offered_command_selects_its_line(admin, programs, root, seed):
    table = random_table(programs, "offered", seed, writes=16)
    words = "history", table.name, "--from", str(table.since), "--limit", "99", "--data-dir", root / "data"
    lines = admin(*words).out.splitlines()

    # Each line of the summary is followed by the command that reverts its changes.
    selected = []
    for line, command in pairwise(lines):
        if command.split()[:2] != ["neumann-admin", "revert"]:
            continue
        program, _, _, rows, *_ = line.split()
        options = shlex.split(command)[2:]
        preview = admin("revert", *options, "--format=json").json

        # The same options select as many writes of that program as the line counts.
        options.remove("--table")  # history takes the table as an argument.
        changes = admin("history", *options, "--format=json").out.splitlines()
        indexes = [json.loads(change)["index"] for change in changes]
        writes = [write for write in table.writes if write.entry in indexes]
        assert [write.program for write in writes] == [program] * int(rows)

        previewed_changes = sum(preview["tables"][table.name].values())
        written_rows = len({write.key for write in writes})
        assert previewed_changes >= written_rows
        assert written_rows >= preview["planned"]
        selected += indexes

    # Together, the commands select each write once.
    assert sorted(selected) == [write.entry for write in table.writes]
