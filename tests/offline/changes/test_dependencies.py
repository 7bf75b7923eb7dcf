"""Evaluating only the conditions that a question depends on gives the answer of the full replay."""

import random
from unittest import mock

import pytest

import neumann
from neumann import Check, Delete, Extend, Put
from neumann.client.rows import batch_of
from neumann.env.disk import RealDisk
from neumann.format import command
from neumann.format.command import EXPIRY_TABLE, expiry_key
from neumann.format.frame import Kind
from neumann.offline.changes import dependencies
from tests.support.bucket import LOCATION, serving
from tests.support.histories import Cluster

ROWS = [(table, a + b) for table in ("t", "u", "locks") for a in "abc" for b in "012"]


class Traffic:
    """Writes a log, and tracks enough of the state to make most conditions hold."""

    def __init__(self, root, seed=0):
        self.rng = random.Random(seed)
        self.cluster = Cluster.fresh(RealDisk(), str(root), seed, f"{root}/repo/wal")
        self.repo = neumann.Repository(root / "repo")
        self.session = 0
        self.sent = []
        self._frame = []

    def revision(self, row):
        return self.cluster.rows.get(row, (None, 0))[1]

    def send(self, *operations, has_session=True):
        """Add a command to the next frame."""
        plain = batch_of(operations)
        steps = plain[-1]
        index = self.cluster.log.last.index + len(self._frame) + 1
        if all(
            wanted in (None, (command.REVISION, revision) if revision else (command.ABSENT,))
            for _, table, key, wanted, _ in steps
            for revision in [self.revision((table, key))]
        ):
            for op, table, key, _, value in steps:
                if op == command.PUT:
                    self.cluster.rows[table, key] = value, index
                elif op == command.DELETE:
                    self.cluster.rows.pop((table, key), None)
        if has_session and len(steps) == 1 and steps[0][0] != command.CHECK:
            plain = (*steps[0][:4], 0, 0, steps[0][4])
        entry = command.encode(plain)
        if has_session and self.session:
            entry = command.with_session(entry, self.session, len(self.sent) + 1)
            self.sent.append(entry)
        self._frame.append(entry)

    def commit(self):
        entries, self._frame = self._frame, []
        return self.cluster.write(Kind.DATA, entries, [{}]).last

    def back_up(self):
        self.cluster.snapshot(f"{self.repo.location}/snapshots")
        self.session = self.cluster.write(Kind.DATA, [command.encode_open()]).last

    def expire(self, rows):
        """As the leader does: it deletes a row with its record, and a leftover record alone."""
        operations = []
        for row in rows:
            address = EXPIRY_TABLE, expiry_key(*row)
            packed, revision = self.cluster.rows[address]
            operations.append(Delete(*address, revision))
            if self.revision(row) == (command.read_expiry_record(packed).revision or revision):
                operations.append(Delete(*row, self.revision(row)))
        self.send(*operations, has_session=False)

    def work(self, frames):
        for _ in range(frames):
            for _ in range(self.rng.randint(1, 5)):
                self._add_entry()
            self.commit()
            if self.rng.random() < 0.1:
                self.cluster.seal()
        return self.cluster.seal().last

    def _add_entry(self):
        rng = self.rng
        dice = rng.random()
        recorded = [row for row in rng.sample(ROWS, 5) if self.revision((EXPIRY_TABLE, expiry_key(*row)))]
        if dice < 0.1 and self.sent:
            self._frame.append(rng.choice(self.sent[-20:]))
        elif dice < 0.12:
            self._frame.append(command.encode(("no", "command")))
        elif dice < 0.22 and recorded:
            self.expire(recorded)
        elif dice < 0.27 and recorded and self.session:
            self.send(Delete(EXPIRY_TABLE, expiry_key(*recorded[0])), self._operation(rng.choice(ROWS)))
        else:
            rows = rng.sample(ROWS, rng.choice((1, 1, 2, 3)))
            self.send(*map(self._operation, rows), has_session=dice < 0.85)

    def _operation(self, row):
        rng = self.rng
        revision = self.revision(row) + (rng.random() < 0.2)
        seconds = rng.choice((None, 60))
        return rng.choice(
            [
                Put(*row, rng.random(), expires_in=seconds),
                Put(*row, rng.random(), not revision, revision or None, seconds),
                Put(*row, rng.random(), not revision, revision or None),
                Delete(*row, revision or None),
                Check(*row, not revision, revision or None),
                Extend(*row, revision or 1, 90),
            ]
        )


def answer(changes):
    return [(change, change.kind) for change in changes], changes.transient, changes.split_transactions()


@pytest.mark.integration
@pytest.mark.parametrize(
    "seed", [*range(6), *(pytest.param(n, marks=pytest.mark.release) for n in range(6, 60))]
)
def test_both_ways_agree(tmp_path, monkeypatch, seed):
    traffic = Traffic(tmp_path, seed)
    rng, repo = traffic.rng, traffic.repo
    traffic.work(25)
    traffic.back_up()
    end = traffic.work(60)
    for _ in range(8):
        since = rng.randrange(traffic.session, end)
        until = min(end, since + rng.choice((3, 20, 100)))
        table, key = rng.choice(ROWS[:18])
        for method, arguments in [
            (repo.diff, (since, until)),
            (repo.diff, (since, until, [table], key[0])),
            (repo.history, (table, None, since, until)),
            (repo.history, (table, key, since, until)),
        ]:
            partial = method(*arguments)
            with monkeypatch.context() as patch:
                patch.setattr(dependencies, "DEPENDENCIES_MAX", 0)
                full = method(*arguments)
            assert answer(partial) == answer(full), arguments
            assert len(partial.notes) <= len(full.notes)
        everything = list(repo.history(["t", "u"], None, since, until))
        for writer in {change.writer for change in everything} - {None}:
            expected = [change for change in everything if change.writer == writer]
            assert list(repo.history(since=since, until=until, writer=writer)) == expected


def test_a_table_that_only_other_entries_wrote_is_not_reported_as_missing(tmp_path):
    traffic = Traffic(tmp_path)
    traffic.send(Put("old", "k", 1))
    traffic.commit()
    traffic.back_up()
    traffic.send(Put("new", "k", 1, if_absent=True))
    traffic.send(Delete("old", "k", if_revision=1000))
    since = traffic.commit()
    traffic.cluster.seal()
    assert traffic.repo.diff(since, tables=["old", "new"]).notes == ()
    assert traffic.repo.diff(since, tables=["mistyped"]).notes


def test_plain_writes_of_other_rows_are_not_taken_apart(tmp_path):
    """Bug: that made the history of one row three times as slow as its replay."""
    traffic = Traffic(tmp_path)
    traffic.send(Put("t", "wanted", 1))
    traffic.commit()
    traffic.back_up()
    for number in range(100):
        traffic.send(Put("t", f"other {number}", 1))
        traffic.send(Delete("u", "wanted"))
    traffic.send(Put("t", "wanted", 2))
    traffic.commit()
    traffic.cluster.seal()
    with mock.patch.object(dependencies, "steps_of", wraps=dependencies.steps_of) as steps_of:
        [change] = traffic.repo.history("t", "wanted", traffic.session)
    assert (change.before.value, change.after.value) == (1, 2)
    assert 0 < steps_of.call_count < 10


@pytest.mark.integration
def test_a_small_question_downloads_little_of_the_backup(tmp_path, monkeypatch):
    """Its entry shares a frame with transactions on other rows, whose leftover records expire later."""
    traffic = Traffic(tmp_path)
    orders = [("orders", f"{number:04}") for number in range(400)]
    for order in orders:
        traffic.cluster.rows[order] = command.pack_value(traffic.rng.randbytes(20_000)), 1
    traffic.back_up()
    mistake, *others = orders
    traffic.send(Delete("orders", "absent"), has_session=False)
    for order in others:
        traffic.send(Put(*order, "reserved", if_revision=1, expires_in=60))
        traffic.send(Put(*order, "paid"))
    traffic.send(Put(*mistake, "wrong", if_revision=1), has_session=False)
    traffic.expire(others)
    since = traffic.commit() - 2
    traffic.cluster.seal()
    with serving(tmp_path / "repo") as bucket:
        for name, value in bucket.environ.items():
            monkeypatch.setenv(name, value)
        repo = neumann.Repository(LOCATION)
        by_writer = repo.history(since=traffic.session, writer="unnamed")
        for changes in repo.diff(since), repo.history(*mistake, since=traffic.session), by_writer:
            assert [(change.key, len(change.before.value)) for change in changes] == [("0000", 20_000)]
    assert bucket.sent_bytes < len(orders) * 20_000 / 5
