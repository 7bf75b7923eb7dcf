"""The past is read in place: only the needed blocks are fetched, and corruption never changes an answer.

`diff`, `history` and `open_at(download=False)` read the table files of a backup where they are stored. Such a
file has blocks of rows, Bloom filters and an index. If it is corrupt, the reader falls back to an older
backup and the log.

`Cluster` writes a repository without a node: `put` writes a row, `seal` archives the log, and `snapshot`
takes a backup. `location` is an empty repository on each backend in turn.
"""

import random
import shutil
from collections import Counter
from pathlib import Path

import pytest

import neumann
from neumann import errors
from neumann.backends.keys import create_key_file
from neumann.backends.remote import RemoteFile
from neumann.backup.replay import replay
from neumann.env.disk import RealDisk
from neumann.format import command
from neumann.format import table as table_format
from neumann.format.frame import Kind
from neumann.offline.changes import adjacent, compare
from tests.embedded.driving import run_admin_process
from tests.support.bits import flip
from tests.support.bucket import LOCATION, serving
from tests.support.histories import Cluster
from tests.support.repositories import created
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration

KEYS = [f"k{number:04}" for number in range(600)]
MIDDLE_KEY = KEYS[300]


def cluster_with_rows(root, value_bytes):
    """Return a cluster with a random value for each of the KEYS. They will be in its backups, but not in its
    log.
    """
    cluster = Cluster.fresh(RealDisk(), str(root), archive=f"{root}/source/wal")
    rng = random.Random(1)
    cluster.rows = {("t", key): (command.pack_value(rng.randbytes(value_bytes)), 1) for key in KEYS}
    cluster.put("first", 1)
    return cluster


@pytest.fixture
def downloaded(monkeypatch):
    """The bytes that were read from remote or encrypted table files, by file."""
    counts = Counter()
    real_pread = RemoteFile.pread

    def counting(file, length, offset):
        data = real_pread(file, length, offset)
        if file._key.endswith(".table"):
            counts[file._key] += len(data)
        return data

    monkeypatch.setattr(RemoteFile, "pread", counting)
    return counts


def bytes_read_by_process():
    """Return how many bytes this process has read so far."""
    return int(Path("/proc/self/io").read_text().split()[1])


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("location", ["directory", *in_release("long", ["host", "store"])], indirect=True)
def test_small_questions_read_little(location, is_encrypted, tmp_path, downloaded):
    cluster = cluster_with_rows(tmp_path, 10_000)
    table_bytes = cluster.snapshot(f"{tmp_path}/source/snapshots").tables[0].raw_bytes
    since = cluster.put("other", 1).last
    for key in KEYS[100:110]:  # their blocks are adjacent
        cluster.put(key, "mistake")
    cluster.seal()

    key_file = str(tmp_path / "key") if is_encrypted else None
    if key_file:
        create_key_file(key_file)
    repo = neumann.Repository(location, encryption_key_file=key_file)
    assert not neumann.Repository(tmp_path / "source").copy_to(repo).problems
    is_plain_directory = location.startswith("/") and not is_encrypted

    def share_read(question):
        """Return the share of the table file that `question` reads. It must return True."""
        if is_plain_directory:
            question()  # loading the modules would count
        count = bytes_read_by_process if is_plain_directory else downloaded.total
        before = count()
        assert question()
        return (count() - before) / table_bytes

    def diff():
        return [change.key for change in repo.diff(since)] == KEYS[100:110]

    def history():
        return len(list(repo.history("t", KEYS[100], since))) == 1

    def get():
        with repo.open_at(until_index=since, download=False) as past:
            return len(past.get("t", KEYS[100]).value) == 10_000

    def scan():
        scans = 1 if is_plain_directory else 2  # A second scan must download nothing again.
        with repo.open_at("latest", download=False) as past:
            counts = [sum(1 for _ in past.scan("t", prefix="k")) for _ in range(scans)]
        return counts == [len(KEYS)] * scans

    assert 0 < share_read(diff) < 0.15
    assert 0 < share_read(history) < 0.15
    assert 0 < share_read(get) < 0.15
    assert 0.99 < share_read(scan) < 1.15


@pytest.fixture
def cluster(tmp_path):
    """Two backups with small rows. The log from before the first one has expired.

    The row MIDDLE_KEY is set to "between" before the second backup, and to "after" after it.
    """
    cluster = cluster_with_rows(tmp_path, 100)
    cluster.snapshot(f"{tmp_path}/source/snapshots")
    for expired in (tmp_path / "source/wal").glob("*.wal"):
        expired.unlink()
    cluster.put(MIDDLE_KEY, "between")
    cluster.seal()
    cluster.snapshot(f"{tmp_path}/source/snapshots")
    cluster.put(MIDDLE_KEY, "after")
    cluster.seal()
    return cluster


@pytest.fixture
def repo(cluster, tmp_path):
    return neumann.Repository(tmp_path / "source")


def table_files(repo):
    """Return the table files of all backups, oldest first."""
    return sorted(Path(repo.location).glob("snapshots/*/*.table"))


def index_of(data):
    """Return the index of a table file with these bytes."""
    footer = table_format.decode_footer(data[-table_format.FOOTER_BYTES :], "")
    end = len(data) - table_format.FOOTER_BYTES
    return table_format.decode_index(data[end - footer.index_bytes : end], footer, "")


def blocks_of(data):
    """Return the slice of each block of a table file, and the number of the block that has MIDDLE_KEY."""
    index = index_of(data)
    number = sum(key <= command.row_key("t", MIDDLE_KEY) for key in index.first_keys) - 1
    starts = [table_format.HEADER_BYTES, *index.ends[:-1]]
    return [slice(start, end) for start, end in zip(starts, index.ends, strict=True)], number


def flip_a_bit(path):
    """Corrupt the block that has MIDDLE_KEY."""
    blocks, number = blocks_of(path.read_bytes())
    flip(path, blocks[number].stop - 1)


def truncate(path):
    path.write_bytes(path.read_bytes()[:-10])


@pytest.mark.parametrize("damage", [flip_a_bit, truncate])
def test_an_older_backup_replaces_a_corrupt_one(repo, cluster, damage, caplog):
    since = cluster.manifest.point.index

    # With the newer backup damaged, every reader gives the right answer, and something is logged.
    damage(table_files(repo)[-1])
    for changes in (repo.diff(since), repo.history("t", MIDDLE_KEY, since)):
        assert [(change.before.value, change.after.value) for change in changes] == [("between", "after")]
    assert [change.after.value for change in repo.history("t", MIDDLE_KEY)] == ["between", "after"]
    for reverse in (False, True):
        with repo.open_at(until_index=since, download=False) as past:
            rows = list(past.scan("t", prefix="k", reverse=reverse))
        assert [row.key for row in rows] == sorted(KEYS, reverse=reverse)
    assert caplog.records
    result = run_admin_process("get", "t", MIDDLE_KEY, "--repo", repo.location, "--until-index", since)
    assert result.code == 0
    assert result.out.strip() == '"between"'

    # With both backups damaged, they fail.
    damage(table_files(repo)[0])
    with pytest.raises(errors.Corrupt):
        repo.diff(since)
    with pytest.raises(errors.Corrupt), repo.open_at(until_index=since, download=False) as past:
        past.get("t", MIDDLE_KEY)


def test_a_misplaced_block_is_noticed(tmp_path):
    """Its checksum is valid, so only the index shows that the row is not simply absent."""
    cluster_with_rows(tmp_path, 100).snapshot(f"{tmp_path}/source/snapshots")
    for expired in (tmp_path / "source/wal").glob("*.wal"):
        expired.unlink()
    repo = neumann.Repository(tmp_path / "source")
    [path] = table_files(repo)

    # Overwrite the block of MIDDLE_KEY with another block of the same size.
    data = bytearray(path.read_bytes())
    blocks, number = blocks_of(bytes(data))
    original = data[blocks[number]]
    others = (data[block] for block in blocks if data[block] != original)
    data[blocks[number]] = next(other for other in others if len(other) == len(original))
    path.write_bytes(data)

    with repo.open_at(until_name=path.parent.name, download=False) as past:
        assert past.get("t", KEYS[0])
        with pytest.raises(errors.Corrupt):
            past.get("t", MIDDLE_KEY)
        with pytest.raises(errors.Corrupt):
            list(past.scan("t"))


@pytest.mark.parametrize("reverse", [False, True])
def test_a_scan_continues_in_an_older_backup(reverse, tmp_path, caplog):
    cluster = cluster_with_rows(tmp_path, 2000)
    cluster.snapshot(f"{tmp_path}/source/snapshots")
    for key in (KEYS[290], KEYS[310]):
        del cluster.rows["t", key]
        cluster.write(Kind.DATA, [command.encode_delete("t", key)])
    cluster.put(MIDDLE_KEY, "between")
    cluster.seal()
    cluster.snapshot(f"{tmp_path}/source/snapshots")

    repo = neumann.Repository(tmp_path / "source")
    with repo.open_at("latest") as copy:
        expected = [(row.key, hash(row.value), row.revision) for row in copy.scan("t", reverse=reverse)]

    flip_a_bit(table_files(repo)[-1])
    with repo.open_at("latest", download=False) as past:
        rows = past.scan("t", reverse=reverse)
        first = next(rows)
        assert not caplog.records, "the corrupt block is still ahead"
        assert [(row.key, hash(row.value), row.revision) for row in (first, *rows)] == expected
    assert caplog.records


def test_a_misplaced_filter_hides_no_row(tmp_path):
    """Each block has one row, so all full filters have the same size."""
    cluster_with_rows(tmp_path, 2000).snapshot(f"{tmp_path}/source/snapshots")
    for expired in (tmp_path / "source/wal").glob("*.wal"):
        expired.unlink()
    repo = neumann.Repository(tmp_path / "source")
    [path] = table_files(repo)

    # Overwrite the third filter with the second, which lacks the rows of the third.
    data = bytearray(path.read_bytes())
    index = index_of(bytes(data))
    (source, size), (target, same_size) = index.filter_location(1), index.filter_location(2)
    assert size == same_size
    data[target : target + size] = data[source : source + size]
    path.write_bytes(data)
    _, hidden_key = command.split_row_key(index.first_keys[2 * table_format.FILTER_BLOCKS])

    for download in (False, True):
        with (
            pytest.raises(errors.Corrupt),
            repo.open_at(until_name=path.parent.name, download=download) as past,
        ):
            past.get("t", hidden_key)


def test_progress_never_has_a_total_of_zero(repo, cluster):
    index = cluster.manifest.point.index
    # Raises for a total of 0.
    assert not list(repo.diff(index, index, progress=lambda done, total: done / total))


@pytest.fixture
def served(repo, monkeypatch):
    """A fake S3 bucket that serves `repo` at LOCATION, and counts the downloads."""
    with serving(Path(repo.location)) as bucket:
        for name, value in bucket.environ.items():
            monkeypatch.setenv(name, value)
        yield bucket


def test_results_outlive_the_repository_and_the_log_is_downloaded_once(repo, cluster, served):
    remote = neumann.Repository(LOCATION)
    changes = remote.diff(cluster.manifest.point.index - 1)
    assert {count for key, count in served.downloads.items() if key.endswith(".wal")} == {1}

    history = remote.history("t", MIDDLE_KEY)
    copy = remote.open_at("latest")

    shutil.rmtree(repo.location)
    assert [(change.before.value, change.after.value) for change in changes] == [("between", "after")]
    assert len(list(history)) == 2
    assert copy.get("t", KEYS[0])


def test_a_backup_that_vanishes_under_an_open_state(repo, served):
    older, newer = table_files(repo)
    first, second = (neumann.Repository(LOCATION).open_at("latest", download=False) for _ in range(2))

    # Without the newer backup, the older one serves the read. Without both, it fails.
    shutil.rmtree(newer.parent)
    assert first.get("t", KEYS[0])
    shutil.rmtree(older.parent)
    with pytest.raises(errors.Corrupt):
        second.get("t", KEYS[0])


def test_deleted_rows_stay_deleted_through_flushes_and_merges(repo, cluster, monkeypatch):
    monkeypatch.setattr(replay, "FLUSH_ROWS", 1)
    monkeypatch.setattr(replay, "FLUSHED_TABLES_MAX", 3)
    monkeypatch.setattr(replay.helpers, "useful_count", lambda _: 0)

    for key in KEYS[:7]:
        cluster.write(Kind.DATA, [command.encode_delete("t", key)])
    cluster.seal()

    with repo.open_at("latest", download=False) as past:
        assert [row.key for row in past.scan("t", prefix="k")] == KEYS[7:]


@pytest.mark.parametrize("is_backed_up", [False, True])
def test_a_sparse_diff_does_not_read_the_deleted_rows_between_its_own(tmp_path, monkeypatch, is_backed_up):
    monkeypatch.setattr(compare, "GROUP_ROWS", 4)
    monkeypatch.setattr(adjacent, "GROUP_ROWS", 4)
    rng = random.Random(1)
    touched = KEYS[::199]  # Four keys, which are far apart.
    with neumann.sync.open(tmp_path / "data", protect=created(tmp_path / "repo"), backup_every=0) as db:
        for key in KEYS:
            db.put("t", key, rng.randbytes(10_000))
        db.backup(tmp_path / "repo")
        since = db.batch([neumann.Delete("t", key) for key in KEYS])
        if is_backed_up:
            db.backup(tmp_path / "repo")
        db.batch([neumann.Put("t", key, "new") for key in touched])
        db.wait_protected(60)

    repo = neumann.Repository(tmp_path / "repo")
    list(repo.diff(since))  # loading the modules would count
    before = bytes_read_by_process()
    assert [(change.key, change.kind) for change in repo.diff(since)] == [
        (key, "inserted") for key in touched
    ]
    assert bytes_read_by_process() - before < 0.3 * len(KEYS) * 10_000
