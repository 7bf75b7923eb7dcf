"""The files of a store are read while its node writes, seals, merges, drops log and restarts.

The writer runs between two of the reader's file operations, so a seed decides the interleaving.
"""

import random
from collections import Counter

import pytest

import neumann.sync
from neumann.env.disk import RealDisk
from neumann.errors import Corrupt, Unavailable
from neumann.offline.past import PastState
from neumann.offline.tools import store_files
from neumann.offline.tools.store_files import read_store_files

pytestmark = pytest.mark.integration

SETTINGS = {"segment_bytes_max": "4 KiB", "retain_entries": 0, "keep_newest": 1, "keep_age_min_s": 0}
"""With these, a few writes seal a segment, and a snapshot lets the node delete the older files."""


class Writer:
    """An in-process store, and a model of it.

    Attributes:
        states: For each acknowledged write in order, its revision and all rows after it.
    """

    def __init__(self, root, rng):
        self.root = str(root)
        self.rng = rng
        self.db = neumann.sync.open(root, **SETTINGS)
        self.states = [(0, {})]
        self.write()

    def write(self):
        """Put or delete three rows in one batch."""
        rows = dict(self.states[-1][1])
        operations = []
        for key in self.rng.sample("abcdefghij", 3):
            if self.rng.random() < 0.25:
                rows.pop(key, None)
                operations.append(neumann.Delete("t", key))
            else:
                rows[key] = self.rng.randbytes(500)
                operations.append(neumann.Put("t", key, rows[key]))
        self.states.append((self.db.batch(operations), rows))

    def drop_files(self):
        """Replace every segment, manifest and table file."""
        for step in (self.db.compact, self.db.snapshot, self.db.snapshot):
            self.write()
            step()

    def restart(self):
        self.db.close()
        self.db = neumann.sync.open(self.root, **SETTINGS)
        self.write()

    def act(self):
        actions = self.write, self.db.snapshot, self.drop_files, self.restart
        self.rng.choices(actions, weights=(6, 1, 2, 1))[0]()

    def rows_at(self, index):
        return next(rows for revision, rows in reversed(self.states) if revision <= index)


class InterruptedDisk(RealDisk):
    """A disk that calls `interrupt` with the path before it opens a file or lists a directory."""

    def __init__(self, interrupt):
        super().__init__()
        self._interrupt = interrupt

    def open(self, path, **options):
        self._interrupt(path)
        return super().open(path, **options)

    def list(self, path):
        self._interrupt(path)
        return super().list(path)


@pytest.fixture
def writer(tmp_path, seed):
    writer = Writer(tmp_path / "data", random.Random(seed))
    yield writer
    writer.db.close()


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 8))]
)
def test_each_read_is_one_state_with_every_acknowledged_write(writer, monkeypatch):
    reads = 25
    counts = Counter()
    read_once = store_files._read_once

    def counted_attempt(*arguments):
        counts["attempts"] += 1
        return read_once(*arguments)

    def sometimes_act(_path):
        if writer.rng.random() < 0.1:
            writer.act()

    monkeypatch.setattr(store_files, "_read_once", counted_attempt)
    for _ in range(reads):
        acknowledged, _ = writer.states[-1]
        store = read_store_files(InterruptedDisk(sometimes_act), writer.root)
        writer.act()  # The rows must stay readable after their files are deleted.

        state = PastState(store.view, store.manifest)
        assert state.index >= acknowledged
        assert {row.key: row.value for row in state.scan("t")} == writer.rows_at(state.index)

    assert counts["attempts"] > reads, "the writer has never deleted a file that the reader needed"


@pytest.mark.parametrize("seed", [0])
def test_a_reader_that_is_always_overtaken_reports_no_corruption(writer, monkeypatch):
    def drop_needed_files(path):
        if path.endswith(".manifest"):
            writer.drop_files()

    monkeypatch.setattr(store_files, "_ATTEMPTS", 2)
    with pytest.raises(Unavailable):
        read_store_files(InterruptedDisk(drop_needed_files), writer.root)


@pytest.mark.parametrize("seed", [0])
def test_corruption_beside_a_running_node_is_reported(writer, tmp_path):
    writer.db.put("t", "k", "acknowledged")
    writer.restart()  # The stop moves the sync mark past that write.
    for path in (tmp_path / "data/raft/wal").iterdir():
        path.write_bytes(path.read_bytes().replace(b"acknowledged", b"ACKNOWLEDGED"))

    with pytest.raises(Corrupt):
        read_store_files(RealDisk(), writer.root)
