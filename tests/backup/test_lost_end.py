"""`latest` is refused if a record or a backup shows that its timeline went further than the archived log.

A lost last segment leaves no gap, so only other evidence reveals it: see RECORDERS. A complete segment ends
with a seal. A part (`*.part`) holds the archived frames of a log segment that is not sealed yet.

`Months` (tests/support/months.py) builds a repository on a simulated clock that starts at T0. Each day writes
and archives a row, and takes a verified backup.
"""

import re
import shlex
import shutil

import pytest

import neumann.sync
from neumann import Repository
from neumann.backends.router import Backends
from neumann.backup.archive import reader
from neumann.backup.archive.catalog import Catalog
from neumann.backup.archive.parts import list_with_parts
from neumann.backup.archive.reader import KnownSegment
from neumann.backup.archive.targets import LATEST
from neumann.backup.drill import run_drill
from neumann.backup.expire import expire
from neumann.backup.files.check_records import DRILL, Check, write_check
from neumann.backup.files.extent import note_log
from neumann.backup.files.header_cache import open_log, remember_log
from neumann.backup.files.probe_cache import FileEnd, ProbeCache, Stamp
from neumann.backup.files.repository import RepositoryFiles
from neumann.backup.restorable.evidence import require_end
from neumann.backup.restore.plan import Request
from neumann.backup.restore.prepare import planned
from neumann.backup.retention.policy import Keep
from neumann.backup.verify import LOG, QUICK, verify
from neumann.env.disk import RealDisk
from neumann.errors import ArchiveGap, BadInput, Corrupt
from neumann.format import names, special
from neumann.runtime import file_env
from neumann.storage.wal.segment_file import intact_frames, scan_part
from tests.backup.corrupting import zero_seal
from tests.support.aged_repository import write_aged
from tests.support.cli import run_admin
from tests.support.histories import T0, segment_files
from tests.support.many_starts import put, write_log, write_starts
from tests.support.months import DAY, Months
from tests.support.repositories import created

ONE_DAY = Keep(snapshot_days=1, full_days=1, weekly_days=1)


@pytest.fixture
def months(tmp_path):
    """A repository with two daily backups, and then one more segment with the row "late"."""
    history = Months(tmp_path)
    history.pass_days(2)
    history.cluster.put("late", 1)
    history.cluster.seal()
    return history


def segments(months):
    return segment_files(f"{months.path}/wal")


def restore(months, **options):
    """Restore the repository, by default to `latest`."""
    return Repository(months.path).restore(months.root / "restored", **({"until": "latest"} | options))


def index_offered_by_refusal(months, **options):
    """Assert that `latest` is refused, and return the index that the error offers, which must restore."""
    with pytest.raises(ArchiveGap) as refused:
        restore(months, **options)
    index = refused.value.detail["last_index"]
    assert restore(months, until=index).rows == len(months.cluster.rows_at(index))
    return index


def without_seal(data):
    """Return the bytes of a segment without its last frame, which is the seal."""
    return data[: intact_frames(data[:-1], "").bytes]


def run_remedy(error, monkeypatch):
    """Run the `neumann-admin` command that the error prints, and assert that it succeeds."""
    command = shlex.split(error.remedy.partition("neumann-admin")[2])
    assert run_admin(command, {}, monkeypatch).code == 0


def last_scan(repository):
    """Return the last log file, and the result of reading its headers."""
    catalog = open_log(repository)
    return catalog.files[-1], catalog.scan(catalog.files[-1], bodies=False)


def record_probe(repository):
    """Record the end of the log as the leader's periodic check does."""
    segment, scan = last_scan(repository)
    end = FileEnd(Stamp(segment.bytes, ""), scan.last, scan.last_time_ns)
    ProbeCache({segment.path.rpartition("/")[2]: end}).write(repository, segment.timeline)


def record_drill(repository):
    """Record a drill that has restored up to the end of the log."""
    segment, scan = last_scan(repository)
    backup = repository.find("latest").id
    time_ns = scan.last_time_ns
    write_check(
        repository, Check(backup, DRILL, time_ns, "", str(segment.timeline), scan.last.index, time_ns)
    )


# The four ways in which a repository records how far its log went. `note_log` names the first and the last
# segment, and `remember_log` caches the headers of the segments.
RECORDERS = [note_log, remember_log, record_probe, record_drill]


@pytest.mark.parametrize("record", RECORDERS)
@pytest.mark.parametrize("has_part", [False, True])
def test_each_record_shows_a_lost_segment(months, record, has_part):
    record(months.repository())
    assert restore(months, dry_run=True).index == months.cluster.archived_end.last

    last = segments(months)[-1]
    if has_part:
        data = last.read_bytes()
        last.with_suffix(".wal.part").write_bytes(without_seal(data))
    last.unlink()

    assert Repository(months.path).list().problems
    assert not verify(months.repository(), LOG).ok
    offered_index = index_offered_by_refusal(months)
    _, scan = last_scan(months.repository())
    assert offered_index == scan.last.index


@pytest.mark.parametrize("record", RECORDERS)
def test_each_record_shows_a_segment_whose_seal_was_zeroed(months, record):
    """Bug: it passed for a copy of an open segment, so `latest` silently left all its entries out."""
    record(months.repository())
    last = segments(months)[-1]
    data = last.read_bytes()
    unsealed = without_seal(data)

    last.write_bytes(unsealed)
    with pytest.raises(Corrupt):  # Without the zeros, the file itself shows the damage.
        restore(months, dry_run=True)

    last.write_bytes(unsealed.ljust(len(data), b"\0"))
    assert not verify(months.repository(), LOG).ok
    assert index_offered_by_refusal(months) == months.cluster.manifest.point.index


def test_a_last_segment_whose_seal_was_zeroed_needs_no_record(months):
    """Bug: without a record, `latest` left its entries out with a note, and succeeded."""
    shutil.rmtree(months.path / "records")
    zero_seal(segments(months)[-1])

    assert index_offered_by_refusal(months) == months.cluster.manifest.point.index


def test_the_refusal_of_a_nodes_own_log_leads_to_its_last_writes(months, monkeypatch):
    """Bug: it asked for missing files, and offered only a restore without the open segment."""
    months.cluster.put("unsealed", 1)
    restored = months.root / "restored"
    words = ["wal-replay", "--wal-dir", f"{months.cluster.root}/raft/wal", "--until", "latest"]
    words += ["--snapshot-dir", months.path / "snapshots", "--to", restored]

    refused = run_admin(words, {}, monkeypatch)
    assert refused.code == ArchiveGap.exit_code
    [option] = re.findall(r"add (--include-tail [^\s,]+)", refused.err)

    assert run_admin([*words, *shlex.split(option)], {}, monkeypatch).code == 0
    assert "unsealed" in run_admin(["export", "t", "--data-dir", restored], {}, monkeypatch).out


@pytest.mark.parametrize("position", [-2, -1])
def test_a_refusal_names_the_segment_whose_seal_was_zeroed(months, position):
    """Bug: it asked for missing files, although all were there."""
    months.cluster.put("later", 2)
    months.cluster.seal()
    remember_log(months.repository())
    damaged = segments(months)[position]
    zero_seal(damaged)

    with pytest.raises(ArchiveGap, match=damaged.name):
        restore(months)


@pytest.mark.parametrize("dry_run", [False, True])
def test_a_fallback_must_reach_the_corrupt_backup(months, dry_run):
    """A restore that falls back to an older backup must not end before the state of the corrupt one."""
    newest, older = months.repository().backups()
    shutil.rmtree(months.path / "records")
    for segment in segments(months)[-2:]:
        segment.unlink()
    assert restore(months, dry_run=True).index == newest.published.index

    # The newest backup is the only evidence of its index. Corrupt a table file that only it has.
    table = months.path / "snapshots" / newest.id / min(newest.tables - older.tables)
    data = bytearray(table.read_bytes())
    data[20] ^= 1
    table.write_bytes(data)

    assert index_offered_by_refusal(months, dry_run=dry_run) < newest.published.index


def test_a_drill_advises_no_restore_into_its_scratch_directory(months):
    repository = months.repository()
    remember_log(repository)
    log = verify(repository, LOG).log
    zero_seal(segments(months)[-1])

    with pytest.raises(ArchiveGap) as refused:
        run_drill(file_env(repository.files), repository, log, T0)
    assert refused.value.detail["reason"] == "lost_end"
    assert "--data-dir" not in refused.value.remedy


def test_corrupt_records_refuse_nothing(months):
    for record in RECORDERS:
        record(months.repository())
    segments(months)[-1].unlink()
    for path in months.path.glob("records/*/*"):
        path.write_bytes(b"corrupt")

    assert restore(months).index == months.cluster.manifest.point.index


def test_a_later_backup_and_its_log_replace_the_lost_log(months):
    for record in RECORDERS:
        record(months.repository())
    lost = segments(months)[-1]
    months.pass_days(1)
    lost.unlink()

    assert restore(months).index == months.cluster.manifest.point.index


@pytest.mark.parametrize("record", [note_log, remember_log, record_probe])
@pytest.mark.parametrize("has_part", [False, True])
def test_a_backup_does_not_hide_the_loss_of_its_timelines_log(months, record, has_part):
    """Bug: the backup had every entry that a record named, so `latest` silently dropped the later ones."""
    earlier = set(segments(months))
    months.restore(months.cluster.archived_end.last)
    months.pass_days(1)
    record(months.repository())
    backup = months.repository().find("latest")
    last = segments(months)[-1]
    data = last.read_bytes()

    # The log continues, and then every segment of the new timeline is lost.
    months.cluster.put("unrecorded", 1)
    months.cluster.seal()
    for segment in set(segments(months)) - earlier:
        segment.unlink()
    if has_part:
        last.with_suffix(".wal.part").write_bytes(without_seal(data))

    assert Repository(months.path).list().problems
    assert restore(months, until=None, until_name=backup.id, dry_run=True).index == backup.published.index
    assert index_offered_by_refusal(months) == backup.published.index


def test_a_cached_part_with_a_seal_is_not_a_lost_segment(tmp_path):
    """Bug: no segment began where that part did, so `latest` was refused in an intact repository."""
    root = tmp_path / "repo"
    seal = special.encode(special.Marker(seal=True))
    [state] = write_starts(root, 1)
    end = write_log(root, state, [put(2), seal])
    # The same two entries also arrive as two parts, of which the second has only the seal.
    after_put = write_log(root, state, [put(2)], names.PART)
    write_log(root, after_put, [seal], names.PART)
    part = max((root / "wal").glob("*.part"))
    known = {part.name: KnownSegment(part.stat().st_size, scan_part(part.read_bytes(), part.name))}

    repository = RepositoryFiles(Backends(RealDisk()), str(root), b"test")
    catalog = Catalog(repository.files, f"{root}/wal", known=known)
    with planned(file_env(repository.files), Request(LATEST), repository, catalog=catalog) as plan:
        assert plan.path.cut.index == end.point.index


def test_expired_log_and_a_copy_without_log_refuse_nothing(months):
    months.pass_days(1)
    repository = months.repository()
    pinned = repository.find("latest")
    timeline = str(pinned.manifest.history.timeline)
    log = segments(months)
    Repository(months.path).pin(pinned.id)
    for record in RECORDERS:
        record(repository)

    # A restore abandons the timeline, and its whole log expires. Its pinned backup stays restorable.
    months.restore(repository.backups()[-1].published.index)
    months.pass_days(4)
    for day in (10, 11, 13):
        expire(repository, ONE_DAY, lambda day=day: T0 + day * DAY, confirm=True)
        assert restore(months, timeline=timeline, dry_run=True).index == pinned.published.index
    assert not any(segment.exists() for segment in log)

    (months.root / "weekly").mkdir()
    assert Repository(months.path).copy_to(months.root / "weekly", backups_only=True).ok
    assert Repository(months.root / "weekly").restore(months.root / "restored", until="latest").rows


def test_the_expired_end_of_an_abandoned_branch_refuses_nothing(months):
    """Bug: while the log before the fork stayed, so did the leader's record of the segments after it."""
    fork = months.cluster.archived_end.last
    months.pass_days(1)
    repository = months.repository()
    pinned = repository.find("latest")
    timeline = str(pinned.manifest.history.timeline)
    log = segments(months)
    Repository(months.path).pin(pinned.id)
    for record in RECORDERS:
        record(repository)

    # The new timeline has no verified backup before its last day, so it still needs the log before the fork.
    months.restore(fork)
    months.pass_days(4, every=7)
    for day in (10, 11, 13):
        expire(repository, ONE_DAY, lambda day=day: T0 + day * DAY, confirm=True)
        assert restore(months, timeline=timeline, dry_run=True).index == pinned.published.index

    assert any(segment.exists() for segment in log)
    assert not log[-1].exists()


@pytest.mark.integration
def test_the_listing_is_not_searched_name_by_name(tmp_path, monkeypatch):
    """Bug: one search for each recorded segment made a restore quadratic in the age of the repository."""
    mismatches = []

    class Name(str):
        """A file name that counts its failed comparisons, which a linear search causes."""

        __hash__ = str.__hash__

        def __eq__(self, other):
            equal = super().__eq__(other)
            if not equal:
                mismatches.append(other)
            return equal

    def listing(*arguments):
        listed, parts = list_with_parts(*arguments)
        return list(map(Name, listed)), parts

    write_aged(tmp_path / "repo", segments=200, per_backup=10)
    monkeypatch.setattr(reader, "list_with_parts", listing)

    Repository(tmp_path / "repo").restore(tmp_path / "restored", until="latest", dry_run=True)
    assert len(mismatches) < 200


def abandon_branch(months):
    """Abandon two segments, of which the leader has recorded the second. Returns the fork and both paths."""
    fork = months.cluster.archived_end.last
    earlier = set(segments(months))
    for key in ("first", "second"):
        months.cluster.put(key, 1)
        months.cluster.seal()
    record_probe(months.repository())

    undone = sorted(set(segments(months)) - earlier)
    months.restore(fork)
    months.pass_days(5, every=7)
    return fork, undone


def test_the_cache_of_headers_does_not_make_an_expired_branch_look_lost(months):
    """Bug: it named the segments of the branch until the next expiry."""
    repository = months.repository()
    timeline = months.cluster.manifest.history.timeline
    fork, undone = abandon_branch(months)
    note_log(repository)

    expire(repository, ONE_DAY, lambda: T0 + 10 * DAY, confirm=True)
    for day in (11, 13):
        expire(repository, ONE_DAY, lambda day=day: T0 + day * DAY, confirm=True)
        assert not any(segment.exists() for segment in undone)
        assert restore(months, timeline=str(timeline), dry_run=True).index == fork


@pytest.mark.parametrize("steps", ["record lose lose", "lose record", "lose lose", "lose lose record"])
def test_the_lost_end_of_an_abandoned_branch_is_refused(months, steps):
    """Each "lose" deletes the last segment of the branch, and "record" notes the ends of the log."""
    timeline = str(months.cluster.manifest.history.timeline)
    _, undone = abandon_branch(months)
    for step in steps.split():
        if step == "lose":
            undone.pop().unlink()
        else:
            note_log(months.repository())

    with pytest.raises(ArchiveGap) as refused:
        restore(months, timeline=timeline)
    assert refused.value.detail["reason"] == "lost_end"


def test_a_record_that_is_newer_than_the_listing_is_not_a_loss(months):
    repository = months.repository()
    log = verify(repository, QUICK).log
    catalog = log.catalog
    months.cluster.put("later", 1)
    months.cluster.seal()
    note_log(repository)

    require_end(repository, catalog, log.snapshots, log.latest, ())
    with planned(file_env(), Request(LATEST), repository, catalog=catalog) as plan:
        assert plan.path.cut.index == months.cluster.archived_end.last


@pytest.mark.integration
def test_the_record_of_a_lost_backup_counts_without_any_log(tmp_path):
    created(tmp_path / "repo")
    with neumann.sync.open(tmp_path / "data") as db:
        for key in ("first", "second"):
            db.put("t", key, 1)
            backup = db.backup(tmp_path / "repo")
    shutil.rmtree(tmp_path / "repo/snapshots" / backup.id)

    with pytest.raises(ArchiveGap):
        Repository(tmp_path / "repo").open_at("latest")


@pytest.mark.integration
@pytest.mark.parametrize("directory", ["the first", "an empty one"])
def test_starts_work_again_after_the_printed_command(months, monkeypatch, directory):
    def start(name):
        return neumann.sync.open(months.root / name, protect=months.path, restore_if_missing=True)

    for record in RECORDERS:
        record(months.repository())
    segments(months)[-1].unlink()
    with pytest.raises(ArchiveGap) as refused:
        start("the first")

    run_remedy(refused.value, monkeypatch)

    with start(directory) as db:
        db.put("t", "after", 1)
    with start("the next") as db:
        assert [row.key for row in db.scan("t")] == ["after", "k1", "k2", "last"]


@pytest.mark.integration
def test_an_outdated_directory_does_not_serve_in_place_of_a_run_whose_log_is_lost(months, monkeypatch):
    def start(name):
        return neumann.sync.open(months.root / name, protect=months.path, restore_if_missing=True)

    start("outdated").close()
    earlier = set(months.path.glob("wal/*.wal*")) | set(months.path.glob("snapshots/*"))
    with start("newer") as db:
        db.put("t", "lost", 1)

    # The log and the backups of the newer run are lost, but a record of its log remains.
    record_probe(months.repository())
    for segment in set(months.path.glob("wal/*.wal*")) - earlier:
        segment.unlink()
    for backup in set(months.path.glob("snapshots/*")) - earlier:
        shutil.rmtree(backup)

    for name in ("empty", "outdated"):
        with pytest.raises(ArchiveGap) as refused:
            start(name)

    run_remedy(refused.value, monkeypatch)
    with start("empty") as db:
        assert [row.key for row in db.scan("t")] == ["k1", "k2", "last", "late"]


@pytest.mark.integration
@pytest.mark.parametrize(("flag", "code"), [("--dry-run", 0), ("--as-new-cluster", BadInput.exit_code)])
def test_neither_a_dry_run_nor_a_clone_becomes_latest(months, monkeypatch, flag, code):
    before = set(months.path.rglob("*"))
    words = ["restore", "--repo", str(months.path), "--to", str(months.root / "new"), "--until", "latest"]

    assert run_admin([*words, "--make-latest", flag], {}, monkeypatch).code == code
    assert set(months.path.rglob("*")) == before
    assert not (months.root / "new").exists()


@pytest.mark.integration
def test_a_recorded_segment_that_arrived_without_its_seal_is_not_left_out(months):
    note_log(months.repository())
    last = segments(months)[-1]
    data = last.read_bytes()
    last.write_bytes(without_seal(data))

    with pytest.raises(Corrupt):
        restore(months)
