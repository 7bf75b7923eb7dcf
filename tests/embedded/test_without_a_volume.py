"""Each run starts on an empty directory: after a first start that was killed, and with wrong clocks.

A new cluster first writes a "claim" to its repository, so that no other cluster uses it. It then writes its
history file and its log, and marks the claim as `used`. A claim without that mark shows that no write was
protected, so the next start may continue that cluster from its empty state.
"""

import os
import shutil
import subprocess
import sys

import pytest

import neumann
import neumann.sync
from neumann.backends.keys import create_key_file
from neumann.backup.archive import claim
from neumann.backup.archive.writer import ensure_history
from neumann.backup.files.access import opened
from neumann.errors import BeyondArchive, NotFound, WrongHistory, WrongKey
from neumann.format import names
from tests.embedded.driving import DAY_S, SHIFTED_CLOCK
from tests.node.protection.simulated import new_history
from tests.support.repositories import created

pytestmark = pytest.mark.integration

FIRST_HISTORY = new_history(1)


def killed_first_start(repo, after="claim", key_file=""):
    """Create the repository of a first start that was killed after its "claim", "history" or "empty part"."""
    repo.mkdir()
    with opened(str(repo), key_file) as (_, repository):
        claim.acquire(repository.backend, FIRST_HISTORY, is_new=True)
        if after != "claim":
            ensure_history(repository.backend, FIRST_HISTORY, is_new=True)
        if after == "empty part":
            repository.write(f"wal/{names.segment_name(FIRST_HISTORY.timeline, 1)}.part", b"")


def count_run(data, repo, **options):
    """Run a job that counts its runs in the store, and return the count."""
    with neumann.sync.open(data, protect=repo, **{"restore_if_missing": True, **options}) as db:
        runs = db.increment("t", "runs")
        db.wait_protected()
        return runs


@pytest.mark.parametrize(
    ("after", "is_encrypted", "restore_if_missing"),
    [("claim", False, True), ("claim", True, True), ("history", False, False), ("empty part", False, True)],
)
def test_the_next_start_continues_a_killed_first_start(tmp_path, after, is_encrypted, restore_if_missing):
    repo = tmp_path / "repo"
    key_file = str(tmp_path / "key") if is_encrypted else ""
    key_options = {"encryption_key_file": key_file} if is_encrypted else {}
    if is_encrypted:
        create_key_file(key_file)
    killed_first_start(repo, after, key_file)

    assert count_run(tmp_path / "second", repo, restore_if_missing=restore_if_missing, **key_options) == 1
    assert count_run(tmp_path / "third", repo, **key_options) == 2

    assert neumann.Repository(repo, **key_options).verify().ok
    with opened(str(repo), key_file) as (_, repository):
        assert claim.read(repository.backend) == (FIRST_HISTORY, True)  # still the first start's claim


def test_a_start_with_a_key_does_not_pass_over_a_claim_in_clear_text(tmp_path):
    killed_first_start(tmp_path / "repo")
    create_key_file(str(tmp_path / "key"))
    with pytest.raises(WrongKey):
        count_run(tmp_path / "data", tmp_path / "repo", encryption_key_file=tmp_path / "key")
    assert os.listdir(tmp_path / "repo") == ["records"]


def test_a_repository_that_has_lost_its_files_is_refused(tmp_path):
    count_run(tmp_path / "first", created(tmp_path / "repo"))

    # Each of these remains shows that the repository once had writes.
    kept_patterns = [("claim/*", "*.history"), ("claim/*",), ("*.history",), ("used",)]
    for number, kept in enumerate(kept_patterns):
        repo = shutil.copytree(tmp_path / "repo", tmp_path / f"repo{number}")
        for path in list(repo.rglob("*")):
            if path.is_file() and not any(map(path.match, kept)):
                path.unlink()
        shutil.rmtree(repo / "snapshots", ignore_errors=True)
        with pytest.raises((NotFound, BeyondArchive)):
            count_run(tmp_path / f"data{number}", repo)


def test_backups_and_copies_of_another_cluster_respect_a_claim(tmp_path):
    claimed = tmp_path / "claimed"
    killed_first_start(claimed)

    with neumann.sync.open(tmp_path / "data", protect=created(tmp_path / "own")) as db:
        db.wait_protected()
        with pytest.raises(WrongHistory):
            db.backup(claimed)
    with pytest.raises(WrongHistory):
        neumann.Repository(tmp_path / "own").copy_to(claimed)
    assert os.listdir(claimed) == ["records"]


def run_job(root, data, expression, ahead_s=0):
    """Evaluate an expression in a program whose clock is ahead, as is that of its node process."""
    (root / "sitecustomize.py").write_text(SHIFTED_CLOCK)
    job = f"""import neumann.sync
with neumann.sync.open({data!r}, protect="repo", restore_if_missing=True) as db:
    print({expression})
    db.wait_protected()
"""
    environment = os.environ | {"PYTHONPATH": str(root), "AHEAD_S": str(ahead_s)}
    return subprocess.check_output([sys.executable, "-c", job], cwd=root, env=environment, text=True).strip()


@pytest.mark.release
def test_one_run_with_a_fast_clock_blocks_no_later_run(tmp_path):
    for run, ahead_s in enumerate([0, DAY_S, 0, 0], 1):
        assert run_job(tmp_path, f"data{run}", "db.increment('t', 'runs')", ahead_s) == str(run)


def test_the_time_between_two_runs_counts_toward_expiry(tmp_path):
    write = "db.put('t', 'hour', 1, expires_in=3600), db.put('t', 'week', 1, expires_in=7 * 86400)"
    run_job(tmp_path, "first", write, ahead_s=-DAY_S)

    # A day later, an operator's restore has both rows, but an automatic one lets the short-lived row expire.
    neumann.Repository(tmp_path / "repo").restore(tmp_path / "by-operator", until="latest")
    with neumann.sync.open(tmp_path / "by-operator") as db:
        assert [row.key for row in db.scan("t")] == ["hour", "week"]
    assert run_job(tmp_path, "second", "*(row.key for row in db.scan('t'))") == "week"
