"""Every kind of repository fault against every checking command.

A command reports a fault with the same exit code as all others if the fault is within its scope. Otherwise it
passes, and lists that part as not checked. `Server` is a real node, and `run_admin` runs `neumann-admin`.
"""

import json
import shutil
from pathlib import Path

import pytest

import neumann.sync
from neumann.errors import ArchiveGap, Corrupt, Unauthorized, WrongHistory
from tests.backup.corrupting import zero_seal
from tests.support.bits import flip
from tests.support.cli import Server, run_admin
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration

GAP = ArchiveGap.exit_code
CORRUPT = Corrupt.exit_code
FOREIGN = WrongHistory.exit_code

# The parts of a repository: the headers of the log files and their entries, the manifests and records of the
# backups, and the contents of the table files of the newest backup and of the others.
ALL = {"headers", "log", "backups", "newest tables", "tables"}
# The parts that each command checks.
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
# How the output names a part that was not checked.
SKIPPED_AS = {"headers": "the log", "log": "the log", "backups": "backups", "newest tables": "table files"}


def build_repository(root: Path) -> Path:
    """Build a repository with two backups that share no table file, and log around each of them."""
    server = Server(root)
    repo = root / "repo"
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
    """The intact repository. Tests change only copies of it."""
    return build_repository(tmp_path_factory.mktemp("one"))


@pytest.fixture(scope="module")
def other(tmp_path_factory) -> Path:
    """The repository of another cluster."""
    return build_repository(tmp_path_factory.mktemp("other"))


def backups(repo: Path) -> list[Path]:
    """Return the directories of the backups, oldest first."""
    return sorted((repo / "snapshots").iterdir(), key=lambda path: int(path.name.partition("-")[0]))


def segments(repo: Path) -> list[Path]:
    return sorted(repo.glob("wal/*.wal"))


def own_table(repo: Path, number: int) -> Path:
    """Return a table file of this backup. The copy has no hard links, so no other backup has it."""
    return sorted(backups(repo)[number].glob("*.table"))[0]


def corrupt_an_entry(repo: Path, _: Path) -> None:
    path = segments(repo)[-1]
    flip(path, path.read_bytes().index(b"x" * 100))


def kill_a_backup(repo: Path, _: Path) -> None:
    """Leave the remains of a real backup that was stopped before it wrote its manifest."""

    def die(done: int, total: int) -> None:
        raise InterruptedError

    shutil.copytree(repo, repo.parent / "spare")
    data = repo.parent / "data"
    neumann.Repository(repo.parent / "spare").restore(data, until="latest")
    with neumann.sync.open(str(data)) as db, pytest.raises(neumann.NeumannError):
        db.put("t", "new", 1)
        db.backup(repo, progress=die)
    assert len(backups(repo)) == 3


# Each fault has the part that it harms, the exit code that reports it, and a function that causes it.
FAULTS = {
    "none": (None, 0, lambda repo, other: None),
    "killed backup": (None, 0, kill_a_backup),
    "unknown file": (None, 0, lambda repo, other: (repo / "wal/README").write_text("hello")),
    "cache corrupt": (None, 0, lambda repo, other: (repo / "records/log/headers.json").write_text("{")),
    "newest backup deleted": ("backups", CORRUPT, lambda repo, other: shutil.rmtree(backups(repo)[-1])),
    "oldest backup deleted": ("backups", CORRUPT, lambda repo, other: shutil.rmtree(backups(repo)[0])),
    "manifest deleted": ("backups", CORRUPT, lambda repo, other: (backups(repo)[-1] / "manifest").unlink()),
    "manifest corrupt": ("backups", CORRUPT, lambda repo, other: flip(backups(repo)[0] / "manifest")),
    "table file deleted": ("backups", CORRUPT, lambda repo, other: own_table(repo, 0).unlink()),
    "backup record corrupt": (
        "backups",
        CORRUPT,
        lambda repo, other: flip(next(repo.glob("records/backup/*"))),
    ),
    "check record corrupt": (
        "backups",
        CORRUPT,
        lambda repo, other: flip(next(repo.glob("records/check/*"))),
    ),
    "foreign record": (
        "backups",
        FOREIGN,
        lambda repo, other: shutil.copy(other / "records/cluster/info.json", repo / "records/cluster"),
    ),
    "newest table file corrupt": ("newest tables", CORRUPT, lambda repo, other: flip(own_table(repo, -1))),
    "old table file corrupt": ("tables", CORRUPT, lambda repo, other: flip(own_table(repo, 0))),
    "first segment deleted": ("headers", GAP, lambda repo, other: segments(repo)[0].unlink()),
    "middle segment deleted": ("headers", GAP, lambda repo, other: segments(repo)[2].unlink()),
    "last segment deleted": ("headers", GAP, lambda repo, other: segments(repo)[-1].unlink()),
    "history deleted": ("headers", GAP, lambda repo, other: next(repo.glob("wal/*.history")).unlink()),
    "history corrupt": ("headers", CORRUPT, lambda repo, other: flip(next(repo.glob("wal/*.history")))),
    "segment empty": ("headers", CORRUPT, lambda repo, other: segments(repo)[-1].write_bytes(b"")),
    "segment truncated": (
        "headers",
        CORRUPT,
        lambda repo, other: segments(repo)[-1].write_bytes(segments(repo)[-1].read_bytes()[:-5]),
    ),
    "seal zeroed": ("headers", CORRUPT, lambda repo, other: zero_seal(segments(repo)[-1])),
    "foreign segment": (
        "headers",
        FOREIGN,
        lambda repo, other: shutil.copy(segments(other)[0], repo / "wal"),
    ),
    "log entry corrupt": ("log", CORRUPT, corrupt_an_entry),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_all_commands_agree(fault: str, original: Path, other: Path, tmp_path: Path, monkeypatch) -> None:
    part, code, apply = FAULTS[fault]
    monkeypatch.setattr("neumann.backup.verify._RECHECK_S", 0.0)  # no pause before a check looks again
    faulty = shutil.copytree(original, tmp_path / "faulty")
    apply(faulty, other)

    # Each command gets its own copy, because a check records what it finds.
    for number, (command, scope) in enumerate(SCOPES.items()):
        copy = shutil.copytree(faulty, tmp_path / str(number))
        result = run_admin([*command, "--repo", copy, "--format", "json"], {}, monkeypatch)
        assert result.code == (code if part in scope else 0), (command, result)
        assert result.code or not result.json["problems"], (command, result)
        if part is not None and part not in scope:
            assert SKIPPED_AS.get(part, "table files") in " ".join(result.json["skipped"]), (command, result)

    # The Python API agrees too.
    for depth, scope in (("quick", SCOPES["backup-list",]), ("full", ALL), ("restore", ALL)):
        report = neumann.Repository(faulty).verify(depth, record=False)
        assert report.ok == (part not in scope), (depth, report)


LOG_CHECKS = [command for command, scope in SCOPES.items() if "log" in scope]


@pytest.mark.parametrize("command", [*in_release("procedures", LOG_CHECKS[:-1]), LOG_CHECKS[-1]])
def test_a_wrong_token_does_not_hide_a_missing_end(command, tmp_path: Path, monkeypatch) -> None:
    """Only the cluster knows that the newest segment is gone. Bug: its 401 turned exit 4 into exit 0."""
    monkeypatch.setattr("neumann.backup.verify._RECHECK_S", 0.0)  # no pause before a check looks again
    server = Server(tmp_path / "server")
    repo = tmp_path / "repo"
    tokens = tmp_path / "tokens"
    (repo / "wal").mkdir(parents=True)
    created = run_admin(["token-create", "ops", "operate", "--tokens-file", tokens], {}, monkeypatch)
    token = created.out.split()[1]
    (tmp_path / "right").write_text(token)
    (tmp_path / "wrong").write_text("wrong")

    config = server.config.read_text().replace(str(server.archive), f"{repo}/wal")
    server.config.write_text(f"{config}\n[security]\ntokens_file = {json.dumps(str(tokens))}\n")
    server.start("--bootstrap")

    def admin(token_file: str, *command: object):
        return run_admin(
            [*command, "--admin", server.admin_url, "--token-file", tmp_path / token_file], {}, monkeypatch
        )

    try:
        for step in (("backup-create", "--repo", repo), ("put", "t", "k", "1"), ("archive-flush",)):
            assert admin("right", *step).code == 0

        segments(repo)[-1].unlink()
        assert admin("wrong", *command, "--repo", repo).code == Unauthorized.exit_code
        assert admin("right", *command, "--repo", repo).code == GAP
    finally:
        server.stop()

    # Without a running node the check passes, and says that it could not ask the cluster.
    stopped = admin("right", *command, "--repo", repo, "--format", "json")
    assert stopped.code == 0, stopped
    assert any("cluster" in skipped for skipped in stopped.json["skipped"]), stopped
