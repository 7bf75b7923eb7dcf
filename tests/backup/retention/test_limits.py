"""`expire` follows the limits that the store has recorded, unless its caller sets others."""

import shlex
import shutil

import pytest

import neumann.sync
from neumann import Repository
from neumann.backup.copy import copy
from neumann.backup.retention import limits
from neumann.config import BackupConfig, Config, from_dict
from neumann.config.by_name import encode_config
from neumann.env.worker import run_here
from neumann.errors import Corrupt
from tests.support.cli import run_admin
from tests.support.months import Months

NO_OTHERS = {}


def record(months, **settings):
    cluster_id = months.cluster.manifest.history.cluster_id.hex()
    return limits.config_record(cluster_id, Config(backup=BackupConfig(**settings)))


def lead(months, voters=NO_OTHERS, **settings):
    """Record the limits as a leader with these keys does."""
    config = from_dict({"node": {"id": "n1"}, "backup": settings})
    return limits.record_as_leader(months.repository(), record(months)["cluster_id"], config, voters)


def expire_as_leader(months, **settings):
    """Returns the job's result."""
    params = {
        "config": encode_config(Config(backup=BackupConfig(**settings))),
        "location": str(months.path),
        "timeline": str(months.cluster.manifest.history.timeline),
    }
    return run_here("expire_backups", params)


def full_days(repository):
    return limits.for_expiry(repository, {})["keep_full_days"].value


@pytest.fixture
def months(tmp_path):
    made = Months(tmp_path)
    made.pass_days(1)
    lead(made, keep_full_days=180, keep_weekly_days=10)
    return made


def test_a_state_of_40_days_ago_is_kept(months, monkeypatch):
    for _ in range(5):
        months.day += 7
        months.pass_days(1)
    assert not Repository(months.path).expire().marked
    assert Repository(months.path).expire(keep_days=30).marked
    options = ["--repo", months.path, "--format", "json"]
    assert not run_admin(["expire", *options], {}, monkeypatch).json["condemns"]
    assert not run_admin(["backup-list", *options], {}, monkeypatch).json["expire"]["condemns"]


@pytest.mark.parametrize(
    ("line", "environ", "flags", "expected"),
    [
        ("keep_min = 2", {}, [], (180, "repository")),
        ("keep_full_days = 30", {}, [], (30, "configuration")),
        ("", {"NEUMANN_BACKUP__KEEP_FULL_DAYS": "30"}, [], (30, "configuration")),
        ("keep_full_days = 30", {}, ["--keep-days", "9"], (9, "option")),
    ],
)
def test_only_an_explicit_limit_overrides_the_record(months, monkeypatch, line, environ, flags, expected):
    config = months.root / "config.toml"
    config.write_text(f'[node]\nid = "n1"\nadmin_listen = "127.0.0.1:1"\n[backup]\n{line}\n')
    words = ["expire", "--repo", months.path, "--config", config, "--format", "json", *flags]
    applied = run_admin(words, environ, monkeypatch).json["limits"]
    assert limits.Limit(**applied["keep_full_days"]) == expected
    assert limits.Limit(**applied["keep_weekly_days"]) == (365, "default")


def test_only_the_leader_lowers_a_limit(months):
    (months.root / "second").mkdir()
    source, target = months.repository(), months.repository(months.root / "second")
    limits.record_without_lowering(source, record(months))
    assert copy(source, target, lambda: 0).ok
    assert full_days(source) == full_days(target) == 180
    lead(months, keep_full_days=60)
    assert copy(source, target, lambda: 0).ok
    assert (full_days(source), full_days(target)) == (60, 180)


def reports(*days):
    return {f"n{n}": {"keep_full_days": one} if one else {} for n, one in enumerate(days, 2)}


@pytest.mark.parametrize(
    ("own", "voters", "expected"),
    [
        (2, None, 180),
        (2, reports(2, 180), 180),
        (2, reports(3, 3), 180),
        (2, reports(999, 999), 180),
        (2, reports(2, 1), 2),
        (2, reports(2, None), 2),
        (2, NO_OTHERS, 2),
        (200, None, 200),
        (200, reports(2, 999), 200),
    ],
)
def test_a_limit_is_lowered_only_if_no_voter_reports_a_longer_one(months, caplog, own, voters, expected):
    is_held_back = lead(months, voters, keep_full_days=own, keep_weekly_days=5)
    keep = limits.for_leader_expiry(months.repository(), BackupConfig(keep_full_days=1, keep_weekly_days=1))
    assert (keep.full_days, keep.weekly_days) == (expected, 10 if voters is None else 5)
    assert is_held_back == (voters is None or expected != own)
    warnings = [one.getMessage() for one in caplog.records if one.levelname == "WARNING"]
    assert any("keep_full_days" in warning for warning in warnings) == (expected < 180)


@pytest.mark.parametrize("is_corrupt", [True, False], ids=["corrupt", "missing"])
def test_a_lost_record_gets_the_longest_limit_of_the_voters(months, is_corrupt):
    path = months.path / "records/cluster/config.json"
    path.write_text("{") if is_corrupt else path.unlink()
    assert lead(months, None, keep_full_days=2)
    assert lead(months, reports(90, 60), keep_full_days=2)
    assert full_days(months.repository()) == 90


def test_a_sole_voter_that_awaits_a_report_only_raises_limits(months):
    lead(months, {"n2": {"keep_full_days": 2}, "n3": None}, keep_full_days=2, keep_weekly_days=999)

    keep = limits.for_listing(months.repository(), {})
    assert (keep.full_days, keep.weekly_days) == (180, 999)


def test_a_sole_voter_that_awaits_a_report_writes_a_missing_record_but_keeps_a_corrupt_one(months):
    path = months.path / "records/cluster/config.json"
    path.write_text("{")
    assert lead(months, {"n2": None}, keep_full_days=90)
    assert path.read_text() == "{"

    path.unlink()
    lead(months, {"n2": None}, keep_full_days=90)
    assert full_days(months.repository()) == 90


def test_a_missing_record_is_written_if_the_other_voters_have_the_default(months):
    """Bug: the defaults seemed to need no record, so the leader applied its own limit."""
    (months.path / "records/cluster/config.json").unlink()
    default = BackupConfig().keep_full_days
    lead(months, reports(default, default), keep_full_days=2)
    assert limits.for_leader_expiry(months.repository(), BackupConfig(keep_full_days=2)).full_days == default


def test_a_default_lowers_no_limit_and_warns_if_it_raises_one(months, caplog):
    lead(months)
    keep = limits.for_leader_expiry(months.repository(), BackupConfig(keep_weekly_days=1))
    assert (keep.full_days, keep.weekly_days) == (180, 365)
    [warning] = caplog.messages
    assert "keep_weekly_days" in warning


def test_the_leader_expires_by_the_longer_of_its_limit_and_the_record(months):
    for _ in range(5):
        months.day += 7
        months.pass_days(1)
    unmarked = months.repository().marked()
    assert expire_as_leader(months)["confirmed"]
    lead(months, keep_full_days=30)
    expire_as_leader(months, keep_full_days=180)
    assert months.repository().marked() == unmarked
    expire_as_leader(months)
    assert months.repository().marked() != unmarked


def test_a_corrupt_record_stops_expiry_but_not_a_listing(months):
    (months.path / "records/cluster/config.json").write_text("{")
    with pytest.raises(Corrupt):
        Repository(months.path).expire(confirm=True)
    assert Repository(months.path).list().problems
    assert expire_as_leader(months)["held"]


def test_only_the_leader_replaces_a_corrupt_record(months, caplog):
    (months.path / "records/cluster/config.json").write_text("{")
    limits.record_without_lowering(months.repository(), record(months))
    with pytest.raises(Corrupt):
        full_days(months.repository())
    lead(months, keep_full_days=180)
    assert full_days(months.repository()) == 180
    assert "keep_weekly_days" in caplog.text and "keep_full_days" not in caplog.text


def test_a_copy_that_is_left_without_limits_reports_it(months):
    (months.root / "second").mkdir()
    (months.path / "records/cluster/config.json").write_text("{")
    copied = copy(months.repository(), months.repository(months.root / "second"), lambda: 0)
    assert copied.backups and [type(problem) for problem in copied.problems] == [Corrupt]


@pytest.mark.integration
def test_a_short_run_without_backups_records_its_limits(tmp_path, monkeypatch):
    (repo := tmp_path / "repo").mkdir()
    for days, recorded in ((180, 180), (None, 180), (30, 30)):
        with neumann.sync.open(tmp_path / "data", protect=repo, backup_every=0, keep_full_days=days) as db:
            db.put("t", "k", recorded)
        applied = run_admin(["expire", "--repo", repo, "--format", "json"], {}, monkeypatch).json["limits"]
        assert applied["keep_full_days"]["value"] == recorded


@pytest.mark.integration
def test_the_remedies_work_if_log_and_snapshots_are_stored_apart(tmp_path, monkeypatch):
    data, log, snapshots = tmp_path / "data", tmp_path / "log", tmp_path / "backups"
    (log / "wal").mkdir(parents=True)
    with neumann.sync.open(data, shared=True, archive_command=f"cp %p {log}/wal/%f") as db:
        db.put("t", "k", 1)
        db.snapshot()
        assert run_admin(["archive-flush", "--data-dir", data], {}, monkeypatch).code == 0
        shutil.copytree(data / "raft/snapshots", snapshots / "snapshots", symlinks=True)
        for repository in map(Repository, (log, snapshots)):
            _, *commands = repository.expire().held.replace("&&", "").split("neumann-admin")
            assert commands
            for command in commands:
                assert run_admin([*shlex.split(command), "--data-dir", data], {}, monkeypatch).code == 0
            assert not repository.expire().held


@pytest.mark.integration
def test_only_the_limits_that_an_embedded_store_sets_override_the_record(tmp_path, monkeypatch):
    def applied(**settings):
        with neumann.sync.open(data, shared=True, **settings):
            result = run_admin(["expire", "--data-dir", data, "--format", "json"], {}, monkeypatch)
        return limits.Limit(**result.json["limits"]["keep_full_days"])

    data, repo = tmp_path / "data", tmp_path / "repo"
    repo.mkdir()
    with neumann.sync.open(data, protect=repo, backup_every=0, keep_full_days=180) as db:
        db.put("t", "k", 1)
    assert applied(repo=repo) == (180, "repository")
    assert applied(protect=repo, backup_every=0, keep_full_days=10) == (10, "configuration")
