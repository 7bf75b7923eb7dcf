"""`restore --dry-run` predicts what the real restore will do, and prints a command that does it.

Bug: it promised success although the real run was refused.

`admin(*words)` runs `neumann-admin`. `--data-dir` restores in place of a node's state, and `--to` restores
into a new directory.
"""

import os
import re
import shlex
import shutil

import pytest

import neumann.sync
from neumann.env.disk import RealDisk
from neumann.format import history, names
from neumann.storage.store.manifests import load_newest
from tests.support.aged_repository import time_of, write_aged
from tests.support.cli import Server, contents_of
from tests.support.cluster import BIN, run
from tests.support.programs import require
from tests.support.repositories import created


@pytest.fixture(scope="module")
def stores(tmp_path_factory):
    """A directory with the store `data`, its backup in `repo`, the store `other`, and `documents`."""
    root = tmp_path_factory.mktemp("stores")
    created(root / "repo")
    (root / "documents").mkdir()
    (root / "documents/notes.txt").touch()
    with neumann.sync.open(root / "data") as db, neumann.sync.open(root / "other"):
        db.put("t", "a", 1)
        db.backup(root / "repo")
    return root


@pytest.fixture
def restore(admin, stores, tmp_path, monkeypatch):
    """`restore(options)` restores `repo` to `latest`. Relative paths are in a copy of `stores`."""
    monkeypatch.chdir(shutil.copytree(stores, tmp_path / "stores"))
    return lambda line: admin(*f"restore --repo repo --until latest {line}".split())


@pytest.mark.parametrize(
    "options",
    [
        pytest.param("", id="no destination"),
        pytest.param("--data-dir new", id="new directory without a node id"),
        pytest.param("--to documents", id="--to a directory with foreign files"),
        pytest.param("--to data", id="--to an existing store"),
        pytest.param("--data-dir documents --node-id n1", id="data directory with foreign files"),
        pytest.param("--data-dir other", id="store of another cluster"),
        pytest.param("--data-dir data --if-log-end 1", id="log ends elsewhere"),
    ],
)
def test_a_dry_run_names_the_refusal_and_changes_nothing(restore, tmp_path, options):
    """Bug: it exited with 0. It still does without a destination, where it tests only the archive."""
    before = contents_of(tmp_path), sorted(tmp_path.rglob("*"))

    text = restore(f"{options} --dry-run")
    preview = restore(f"{options} --dry-run --format json")

    assert (contents_of(tmp_path), sorted(tmp_path.rglob("*"))) == before

    # The real restore is refused with the predicted error.
    refusal = preview.json["refusal"]
    real = restore(f"{options} --format json")
    assert refusal["code"] == real.error["code"]
    assert text.code == preview.code == (real.code if options else 0)
    assert refusal["remedy"] in text.out.splitlines()[-1]


@pytest.mark.parametrize(("option", "directory"), [("--to", "new"), ("--data-dir", "data")])
def test_a_restore_can_be_repeated_until_its_result_is_damaged(restore, option, directory):
    line = f"{option} {directory} --format json"
    for _ in range(2):
        assert restore(f"{line} --dry-run").json["refusal"] is None
        assert restore(line).code == 0

    os.unlink(f"{directory}/raft/vote")
    assert restore(f"{line} --dry-run").json["refusal"]["code"] == restore(line).error["code"]


@pytest.mark.integration
def test_a_directory_that_cannot_be_created(stores, tmp_path):
    (tmp_path / "closed").mkdir(mode=0o555)
    command = [BIN / "neumann-admin", "restore", "--repo", stores / "repo", "--until", "latest"]
    command += ["--to", tmp_path / "closed/new", "--format", "json"]
    if os.geteuid() == 0:
        # Without this capability, root obeys the mode of the directory too.
        require("setpriv")
        command = ["setpriv", "--bounding-set=-dac_override", "--inh-caps=-dac_override", *command]

    assert run([*command, "--dry-run"]).json["refusal"]
    assert run(command).code


@pytest.mark.parametrize("dry_run", [False, True])
def test_a_dry_run_in_python_raises_the_refusal(stores, dry_run):
    with pytest.raises(neumann.errors.WrongHistory):
        neumann.Repository(stores / "repo").restore(stores / "other", until="latest", dry_run=dry_run)


@pytest.mark.parametrize(
    ("option", "directory", "remedy"), [("--data-dir", "data", "--again"), ("--to", "new", "a new directory")]
)
def test_a_second_rollback_to_one_point_is_not_promised(restore, option, directory, remedy):
    """Bug: the dry run promised to reach the point, but the restore then kept the later writes."""
    line = f"{option} {directory} --node-id embedded"
    assert restore(line).code == 0
    assert restore(f"{line} --dry-run").out.endswith("will reach this point\n")

    # The application writes after the restore.
    with neumann.sync.open(directory) as db:
        db.put("t", "a", "bad")

    last_line = restore(f"{line} --dry-run").out.splitlines()[-1]
    preview = restore(f"{line} --dry-run --format json").json
    in_python = neumann.Repository("repo").restore(directory, until="latest", dry_run=True)

    assert "will change nothing" in last_line
    assert remedy in last_line
    assert preview["refusal"] is None
    assert remedy in preview["plan"]["notes"][-1]
    assert "again=True" in in_python.notes[-1]
    assert restore(f"{line} --format json").json["restored"]["already"]
    assert restore(f"--data-dir {directory} --again --dry-run").out.endswith("will reach this point\n")


@pytest.mark.parametrize("target", [["latest"], ["--until", "1 minute ago"]])
def test_the_printed_command_fixes_a_target_that_moves(admin, tmp_path, monkeypatch, target):
    write_aged(tmp_path / "my repo", segments=6, per_backup=3)
    if target == ["latest"]:  # That backup must be the newest state.
        for segment in sorted((tmp_path / "my repo").glob("wal/*.wal"))[3:]:
            segment.unlink()

    words = "restore", *target, "--repo", tmp_path / "my repo", "--to", tmp_path / "new", "--dry-run"
    with monkeypatch.context() as earlier:
        earlier.setattr("time.time_ns", lambda: time_of(2))
        text = admin(*words).out
        preview = admin(*words, "--format", "json").json

    # Later, run step 1 of the printed instructions.
    [command] = map(shlex.split, re.findall(r"1\. neumann-admin (.*)", text))
    restored = admin(*command, "--format", "json").json["restored"]

    assert target[-1] not in command
    assert restored["index"] == preview["plan"]["cut"]["index"]


@pytest.mark.parametrize(
    ("options", "is_copy"),
    [("--to new", True), ("--to new --make-latest", False), ("--data-dir data", False)],
)
def test_only_a_restore_beside_the_store_is_called_a_copy(restore, options, is_copy):
    assert ("leaves out" in restore(f"{options} --dry-run").out) == is_copy


@pytest.mark.parametrize(("options", "has_rejoin"), [("--data-dir new", True), ("--to new", False)])
def test_without_a_configuration_only_a_member_may_have_peers(restore, options, has_rejoin):
    assert ("neumann-admin rejoin" in restore(f"{options} --node-id n1").out) == has_rejoin


@pytest.mark.integration
def test_the_printed_command_works_once_the_application_is_stopped(admin, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    created("repo")
    admin("key-create", "key")
    with neumann.sync.open("data", protect="repo", encryption_key_file="key") as db:
        db.restore_point("empty")
        db.put("t", "a", 1)
        preview = admin("restore", "--data-dir", "data", "--until-name", "empty", "--dry-run").out

    # Step 2 of the printed instructions is the restore.
    [command] = map(shlex.split, re.findall(r"2\. neumann-admin (.*)", preview))

    assert admin(*command, "--format", "json").json["restored"]["rows"] == 0


@pytest.mark.integration
def test_the_printed_command_names_the_timeline_that_was_serving(admin, tmp_path):
    server = Server(tmp_path / "server")
    source = "restore", "--wal-dir", server.archive
    with server.running("--bootstrap"):
        server.must_request("PUT", "/kv/t/a", 1)
        assert admin("restore-point", "good", "--config", server.config).code == 0

        # A rehearsal leaves a higher timeline in the archive, which lacks that restore point.
        assert admin(*source, "--until-index", 1, "--to", tmp_path / "rehearsal").code == 0
        rehearsal = load_newest(RealDisk(), f"{tmp_path}/rehearsal/store").history
        (server.archive / names.history_name(rehearsal.timeline)).write_bytes(history.encode(rehearsal))
        preview = admin(*source, "--config", server.config, "--until-name", "good", "--dry-run").out

    # Step 2 of the printed instructions is the restore.
    [command] = map(shlex.split, re.findall(r"2\. neumann-admin (.*)", preview))

    assert "--timeline" in command
    assert admin(*command, "--format", "json").json["restored"]["rows"] == 1
