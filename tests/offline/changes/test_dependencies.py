"""`diff` and `history` give the same answer whether they replay all of the log or only what they need.

To know whether a conditional write was applied, a replay must evaluate its condition on other rows.
`dependencies` finds the entries that a question depends on, so that the rest can be skipped. With
`DEPENDENCIES_MAX` set to 0 it gives up, which forces the full replay. A `row` here is the pair (table, key).
"""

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

KEYS = [letter + digit for letter in "abc" for digit in "012"]
USER_ROWS = [(table, key) for table in ("t", "u") for key in KEYS]
ROWS = [*USER_ROWS, *(("locks", key) for key in KEYS)]


class Traffic:
    """Writes a log into a repository without a node, and tracks enough state to make most conditions hold.

    Attributes:
        session: The number of the open client session, which is also its index in the log, or 0.
        sent: The entries of that session, which may be sent again.
    """

    def __init__(self, root, seed=0):
        self.rng = random.Random(seed)
        self.cluster = Cluster.fresh(RealDisk(), str(root), seed, f"{root}/repo/wal")
        self.repo = neumann.Repository(root / "repo")
        self.session = 0
        self.sent = []
        self._frame = []
        # A permanent row in `locks` causes a full replay for a question about all tables, so half have none.
        self._rows = ROWS if seed % 2 else USER_ROWS

    def revision(self, row):
        """Return the revision of a row, or 0 if it is absent."""
        _, revision = self.cluster.rows.get(row, (None, 0))
        return revision

    def send(self, *operations, has_session=True):
        """Add a command with these operations to the next frame."""
        plain_command = batch_of(operations)
        steps = plain_command[-1]
        self._track(steps)

        # A client encodes a single write as a command of its own kind, and not as a batch.
        if has_session and len(steps) == 1:
            [(op, table, key, condition, value)] = steps
            if op != command.CHECK:
                plain_command = (op, table, key, condition, 0, 0, value)

        entry = command.encode(plain_command)
        if has_session and self.session:
            entry = command.with_session(entry, self.session, len(self.sent) + 1)
            self.sent.append(entry)
        self._frame.append(entry)

    def _track(self, steps):
        """Apply the steps of the next entry to the expected rows, if all their conditions hold."""
        for _, table, key, condition, _ in steps:
            revision = self.revision((table, key))
            true_condition = (command.REVISION, revision) if revision else (command.ABSENT,)
            if condition not in (None, true_condition):
                return

        index = self.cluster.log.last.index + len(self._frame) + 1
        for op, table, key, _, value in steps:
            if op == command.PUT:
                self.cluster.rows[table, key] = value, index
            elif op == command.DELETE:
                self.cluster.rows.pop((table, key), None)

    def commit(self):
        """Write the frame, and return its last index."""
        entries = self._frame
        self._frame = []
        return self.cluster.write(Kind.DATA, entries, [{}]).last

    def back_up(self):
        """Take a backup, and open a new session after it."""
        self.cluster.snapshot(f"{self.repo.location}/snapshots")
        self.session = self.cluster.write(Kind.DATA, [command.encode_open()]).last

    def expire(self, rows):
        """Expire rows as the leader does: delete a row with its expiry record, or a leftover record."""
        operations = []
        for row in rows:
            address = EXPIRY_TABLE, expiry_key(*row)
            packed, revision = self.cluster.rows[address]
            operations.append(Delete(*address, revision))
            if self.revision(row) == (command.read_expiry_record(packed).revision or revision):
                operations.append(Delete(*row, self.revision(row)))
        self.send(*operations, has_session=False)

    def work(self, frames):
        """Write this many frames of random entries, archive them, and return the last index."""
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
        with_expiry_record = [
            row for row in rng.sample(self._rows, 5) if self.revision((EXPIRY_TABLE, expiry_key(*row)))
        ]

        if dice < 0.1 and self.sent:
            # A recent command is sent again.
            self._frame.append(rng.choice(self.sent[-20:]))
        elif dice < 0.12:
            # An invalid command.
            self._frame.append(command.encode(("no", "command")))
        elif dice < 0.22 and with_expiry_record:
            self.expire(with_expiry_record)
        elif dice < 0.27 and with_expiry_record and self.session:
            # A client deletes an expiry record within a batch.
            self.send(
                Delete(EXPIRY_TABLE, expiry_key(*with_expiry_record[0])),
                self._operation(rng.choice(self._rows)),
            )
        else:
            rows = rng.sample(self._rows, rng.choice((1, 1, 2, 3)))
            self.send(*map(self._operation, rows), has_session=dice < 0.85)

    def _operation(self, row):
        """Return a random operation on this row. One in five conditions names a wrong revision."""
        rng = self.rng
        revision = self.revision(row) + (rng.random() < 0.2)
        seconds = rng.choice((None, 60))
        condition = {"if_absent": not revision, "if_revision": revision or None}
        return rng.choice(
            [
                Put(*row, rng.random(), expires_in=seconds),
                Put(*row, rng.random(), **condition, expires_in=seconds),
                Put(*row, rng.random(), **condition),
                Delete(*row, if_revision=revision or None),
                Check(*row, **condition),
                Extend(*row, if_revision=revision or 1, expires_in=90),
            ]
        )


def answer(changes):
    """Return everything that a result of `diff` or `history` reports, apart from its other notes."""
    rows = [(change, change.kind) for change in changes]
    return rows, changes.transient, changes.split_transactions(), changes.warnings


@pytest.mark.integration
@pytest.mark.parametrize(
    "seed", [*range(2), *(pytest.param(n, marks=pytest.mark.release) for n in range(2, 60))]
)
def test_both_ways_agree(tmp_path, monkeypatch, seed):
    traffic = Traffic(tmp_path, seed)
    rng = traffic.rng
    repo = traffic.repo
    traffic.work(25)
    traffic.back_up()
    end = traffic.work(60)

    # Ask each kind of question about random windows after the backup.
    for _ in range(8):
        since = rng.randrange(traffic.session, end)
        until = min(end, since + rng.choice((3, 20, 100)))
        table, key = rng.choice(USER_ROWS)
        key_prefix = key[0]
        for method, arguments in [
            (repo.diff, (since, until)),
            (repo.diff, (since, until, [table], key_prefix)),
            (repo.history, (table, None, since, until)),
            (repo.history, (table, key, since, until)),
        ]:
            partial = method(*arguments)
            with monkeypatch.context() as patch:
                patch.setattr(dependencies, "DEPENDENCIES_MAX", 0)
                full = method(*arguments)
            assert answer(partial) == answer(full), arguments
            assert len(partial.notes) <= len(full.notes)

        # The history of a writer is its part of the whole history.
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


def test_a_failed_attempt_to_lock_does_not_change_a_permanent_row(tmp_path):
    """Bug: its condition was skipped, so the diff warned of a row that had kept its value."""
    traffic = Traffic(tmp_path)
    traffic.send(Put("locks", "front", "shut"))
    traffic.commit()
    traffic.back_up()
    traffic.send(Put("locks", "front", "shut"))
    traffic.send(Put("locks", "front", {}, if_absent=True, expires_in=60))
    traffic.commit()
    traffic.cluster.seal()

    assert traffic.repo.diff(traffic.session).warnings == ()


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
    assert 0 < steps_of.call_count < 10  # Far fewer than the 200 other writes.


@pytest.mark.integration
def test_a_small_question_downloads_little_of_the_backup(tmp_path, monkeypatch):
    """The entry in question shares a frame with transactions on other rows, whose leftover records expire
    later.
    """
    traffic = Traffic(tmp_path)
    value_bytes = 20_000
    orders = [("orders", f"{number:04}") for number in range(400)]
    for order in orders:
        traffic.cluster.rows[order] = command.pack_value(traffic.rng.randbytes(value_bytes)), 1
    traffic.back_up()

    mistake, *others = orders
    traffic.send(Delete("orders", "absent"), has_session=False)
    for order in others:
        traffic.send(Put(*order, "reserved", if_revision=1, expires_in=60))
        traffic.send(Put(*order, "paid"))
    traffic.send(Put(*mistake, "wrong", if_revision=1), has_session=False)
    traffic.expire(others)
    since = traffic.commit() - 2  # Just before the mistake, which is the last entry but one.
    traffic.cluster.seal()

    # Read the repository from a fake S3 bucket, which counts the bytes that it sends.
    with serving(tmp_path / "repo") as bucket:
        for name, value in bucket.environ.items():
            monkeypatch.setenv(name, value)
        repo = neumann.Repository(LOCATION)
        by_writer = repo.history(since=traffic.session, writer="unnamed")
        for changes in repo.diff(since), repo.history(*mistake, since=traffic.session), by_writer:
            assert [(change.key, len(change.before.value)) for change in changes] == [("0000", value_bytes)]
    assert bucket.sent_bytes < len(orders) * value_bytes / 5
