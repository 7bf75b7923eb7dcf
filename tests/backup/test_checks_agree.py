"""Every kind of repository fault against every checking command.

A command reports a fault with the same exit code as all others if the fault is within its scope. Otherwise it
passes, and lists that part as not checked.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

import neumann.sync
from tests.backup.corrupting import zero_seal
from tests.support.bits import flip
from tests.support.cli import Server, run_admin

pytestmark = pytest.mark.integration

ALL = {"headers", "log", "backups", "newest tables", "tables"}
SCOPES = {
    ("wal-verify",): {"headers", "log"},
    ("verify-checksums",): ALL,
    ("backup-list",): {"headers", "backups"},
    ("backup-verify",): {"backups", "newest tables"},
    ("backup-verify", "--restore"): ALL,
    ("drill",): ALL,
    ("verify",): ALL,
    ("verify", "--depth", "quick"): {"headers", "backups"},
}
SKIPPED_AS = {"headers": "the log", "log": "the log", "backups": "backups", "newest tables": "table files"}


def _make(root: Path) -> Path:
    """Two backups without a common table file, and log before, between and after them."""
    server, repo = Server(root), root / "repo"
    (repo / "wal").mkdir(parents=True)
    server.config.write_text(server.config.read_text().replace(str(server.archive), f"{repo}/wal"))
    server.start("--bootstrap")
    with neumann.sync.connect(server.address) as db, pytest.MonkeyPatch.context() as patch:
        for number in range(3):
            db.put("t", "k", "x" * 100 + str(number))
            assert run_admin(["archive-flush"], {"NEUMANN_ADMIN": server.admin_url}, patch).code == 0
            if number < 2:
                db.backup(repo)
    assert server.stop() == 0
    assert neumann.Repository(repo).verify().ok
    return repo


@pytest.fixture(scope="module")
def original(tmp_path_factory) -> Path:
    return _make(tmp_path_factory.mktemp("one"))


@pytest.fixture(scope="module")
def other(tmp_path_factory) -> Path:
    return _make(tmp_path_factory.mktemp("other"))


def backups(repo: Path) -> list[Path]:
    return sorted((repo / "snapshots").iterdir(), key=lambda path: int(path.name.partition("-")[0]))


def segments(repo: Path) -> list[Path]:
    return sorted(repo.glob("wal/*.wal"))


def own_table(repo: Path, number: int) -> Path:
    """A table file of this backup. It is no hard link in the copy, so no other backup has it."""
    return sorted(backups(repo)[number].glob("*.table"))[0]


def corrupt_an_entry(repo: Path, _: Path) -> None:
    path = segments(repo)[-1]
    flip(path, path.read_bytes().index(b"x" * 100))


def kill_a_backup(repo: Path, _: Path) -> None:
    """The real code, stopped before it writes the manifest."""

    def die(done: int, total: int) -> None:
        raise InterruptedError

    shutil.copytree(repo, repo.parent / "spare")
    data = repo.parent / "data"
    neumann.Repository(repo.parent / "spare").restore(data, until="latest")
    with neumann.sync.open(str(data)) as db, pytest.raises(neumann.NeumannError):
        db.put("t", "new", 1)
        db.backup(repo, progress=die)
    assert len(backups(repo)) == 3


FAULTS = {
    "none": (None, 0, lambda repo, other: None),
    "killed backup": (None, 0, kill_a_backup),
    "unknown file": (None, 0, lambda repo, other: (repo / "wal/README").write_text("hello")),
    "cache corrupt": (None, 0, lambda repo, other: (repo / "records/log/headers.json").write_text("{")),
    "newest backup deleted": ("backups", 5, lambda repo, other: shutil.rmtree(backups(repo)[-1])),
    "oldest backup deleted": ("backups", 5, lambda repo, other: shutil.rmtree(backups(repo)[0])),
    "manifest deleted": ("backups", 5, lambda repo, other: (backups(repo)[-1] / "manifest").unlink()),
    "manifest corrupt": ("backups", 5, lambda repo, other: flip(backups(repo)[0] / "manifest")),
    "table file deleted": ("backups", 5, lambda repo, other: own_table(repo, 0).unlink()),
    "backup record corrupt": ("backups", 5, lambda repo, other: flip(next(repo.glob("records/backup/*")))),
    "check record corrupt": ("backups", 5, lambda repo, other: flip(next(repo.glob("records/check/*")))),
    "foreign record": (
        "backups",
        6,
        lambda repo, other: shutil.copy(other / "records/cluster/info.json", repo / "records/cluster"),
    ),
    "newest table file corrupt": ("newest tables", 5, lambda repo, other: flip(own_table(repo, -1))),
    "old table file corrupt": ("tables", 5, lambda repo, other: flip(own_table(repo, 0))),
    "first segment deleted": ("headers", 4, lambda repo, other: segments(repo)[0].unlink()),
    "middle segment deleted": ("headers", 4, lambda repo, other: segments(repo)[2].unlink()),
    "last segment deleted": ("headers", 4, lambda repo, other: segments(repo)[-1].unlink()),
    "history deleted": ("headers", 4, lambda repo, other: next(repo.glob("wal/*.history")).unlink()),
    "history corrupt": ("headers", 5, lambda repo, other: flip(next(repo.glob("wal/*.history")))),
    "segment empty": ("headers", 5, lambda repo, other: segments(repo)[-1].write_bytes(b"")),
    "segment truncated": (
        "headers",
        5,
        lambda repo, other: segments(repo)[-1].write_bytes(segments(repo)[-1].read_bytes()[:-5]),
    ),
    "seal zeroed": ("headers", 5, lambda repo, other: zero_seal(segments(repo)[-1])),
    "foreign segment": ("headers", 6, lambda repo, other: shutil.copy(segments(other)[0], repo / "wal")),
    "log entry corrupt": ("log", 5, corrupt_an_entry),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_all_commands_agree(fault: str, original: Path, other: Path, tmp_path: Path, monkeypatch) -> None:
    part, code, apply = FAULTS[fault]
    monkeypatch.setattr("neumann.backup.verify._RECHECK_S", 0.0)
    faulty = shutil.copytree(original, tmp_path / "faulty")
    apply(faulty, other)
    for number, (words, scope) in enumerate(SCOPES.items()):
        copy = shutil.copytree(faulty, tmp_path / str(number))
        ended = run_admin([*words, "--repo", copy, "--format", "json"], {}, monkeypatch)
        assert ended.code == (code if part in scope else 0), (words, ended)
        assert ended.code or not ended.json["problems"], (words, ended)
        if part is not None and part not in scope:
            assert SKIPPED_AS.get(part, "table files") in " ".join(ended.json["skipped"]), (words, ended)
    for depth, scope in (("quick", SCOPES["backup-list",]), ("full", ALL), ("restore", ALL)):
        report = neumann.Repository(faulty).verify(depth, record=False)
        assert report.ok == (part not in scope), (depth, report)


@pytest.mark.parametrize("words", [words for words, scope in SCOPES.items() if "log" in scope])
def test_a_wrong_token_does_not_hide_a_missing_end(words, tmp_path: Path, monkeypatch) -> None:
    """Only the cluster knows that the newest segment is gone. Its 401 turned exit 4 into exit 0."""
    monkeypatch.setattr("neumann.backup.verify._RECHECK_S", 0.0)
    server, repo, tokens = Server(tmp_path / "server"), tmp_path / "repo", tmp_path / "tokens"
    (repo / "wal").mkdir(parents=True)
    token = run_admin(
        ["token-create", "ops", "operate", "--tokens-file", tokens], {}, monkeypatch
    ).out.split()[1]
    (tmp_path / "right").write_text(token)
    (tmp_path / "wrong").write_text("wrong")
    config = server.config.read_text().replace(str(server.archive), f"{repo}/wal")
    server.config.write_text(f"{config}\n[security]\ntokens_file = {json.dumps(str(tokens))}\n")
    server.start("--bootstrap")

    def admin(name: str, *words: object):
        return run_admin(
            [*words, "--admin", server.admin_url, "--token-file", tmp_path / name], {}, monkeypatch
        )

    try:
        for step in (("backup-create", "--repo", repo), ("put", "t", "k", "1"), ("archive-flush",)):
            assert admin("right", *step).code == 0
        segments(repo)[-1].unlink()
        assert admin("wrong", *words, "--repo", repo).code == 2
        assert admin("right", *words, "--repo", repo).code == 4
    finally:
        server.stop()
    stopped = admin("right", *words, "--repo", repo, "--format", "json")
    assert stopped.code == 0 and any("cluster" in what for what in stopped.json["skipped"]), stopped
