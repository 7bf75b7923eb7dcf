"""Encrypted repositories through the commands and the library."""

from __future__ import annotations

import json
import shlex
import shutil

import pytest

import neumann
from neumann import config
from neumann.cli.commands import group
from neumann.errors import ConfigError, WrongKey
from tests.support.cli import run_admin

KEY = "--encryption-key-file"
READERS = [
    ("backup-list",),
    ("backup-verify", "latest"),
    ("drill",),
    ("expire",),
    ("wal-list",),
    ("wal-verify",),
    ("wal-search", "--table", "t"),
    ("verify-checksums",),
    ("export", "t", "--until", "latest"),
    ("get", "t", "k9", "--until", "latest"),
]


def stored(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.fixture(scope="module")
def site(stopped, tmp_path_factory):
    """`plain`, its copy `sealed` under `key`, and the unrelated key `other`."""
    root = tmp_path_factory.mktemp("encryption")
    shutil.copytree(stopped.archive, root / "plain/wal")
    shutil.copytree(stopped.data / "raft/snapshots", root / "plain/snapshots", symlinks=True)
    (root / "sealed").mkdir()
    copy = ("backup-copy", root / "sealed", "--repo", root / "plain", "--target-key-file", root / "key")
    with pytest.MonkeyPatch.context() as patch:
        for words in (("key-create", root / "key"), ("key-create", root / "other"), copy):
            done = run_admin(words, {}, patch)
            assert done.code == 0, done.err
    return root


def test_every_command_that_takes_a_repository_takes_a_key():
    for name, command in group.commands.items():
        options = {option for param in command.params for option in param.opts}
        assert (KEY in options) == ("--repo" in options or name in ("wal-push", "wal-receive")), name


@pytest.mark.parametrize("words", READERS, ids=lambda words: words[0])
def test_a_command_works_with_the_key_and_changes_nothing_without(admin, site, words):
    before = stored(site / "sealed")
    for key in ((), (KEY, site / "other")):
        refused = admin(*words, "--repo", site / "sealed", "--format", "json", *key)
        assert (refused.code, json.loads(refused.err)["code"]) == (2, "wrong_key")
    assert stored(site / "sealed") == before
    done = admin(*words, "--repo", site / "sealed", KEY, site / "key")
    assert done.code == 0, done.out + done.err


def test_copies_convert_in_both_directions_and_the_key_can_change(admin, site, tmp_path):
    sealed, plain = shutil.copytree(site / "sealed", tmp_path / "sealed"), tmp_path / "plain"
    assert [path.name for path in sealed.iterdir()] == ["encrypted"]
    assert admin("key-change", site / "other", "--repo", sealed, KEY, site / "key").code == 0
    assert admin("backup-list", "--repo", sealed, KEY, site / "key").code == 2
    plain.mkdir()
    assert (
        admin("backup-copy", plain, "--repo", sealed, KEY, site / "other", "--target-key-file", "").code == 0
    )
    for path, data in stored(site / "plain/wal").items():
        assert (plain / "wal" / path.name).read_bytes() == data
    again = admin(
        "backup-copy", sealed, "--repo", plain, "--target-key-file", site / "other", "--format", "json"
    )
    assert (again.code, again.json["moved_bytes"]) == (0, 0)


def test_a_key_change_prints_the_command_for_each_copy(admin, site, tmp_path):
    sealed, offsite = shutil.copytree(site / "sealed", tmp_path / "sealed"), tmp_path / "second site"
    offsite.mkdir()
    both = tmp_path / "both"
    both.write_text((site / "key").read_text() + (site / "other").read_text())
    assert admin("backup-copy", offsite, "--repo", sealed, KEY, both).code == 0
    change = ("key-change", site / "other", "--repo", sealed, KEY, both)
    assert admin(*change, "--format", "json").json["copies"] == [str(offsite)]
    assert admin(*shlex.split(admin(*change).out.splitlines()[-1])[1:]).code == 0
    assert admin("backup-list", "--repo", offsite, KEY, site / "other").code == 0


@pytest.mark.integration
@pytest.mark.parametrize(
    "pattern", ["wal/*.wal", "wal/*.history", "snapshots/*/*.table", "snapshots/*/manifest", "key.2"]
)
def test_a_tampered_object_is_corruption(admin, site, tmp_path, pattern):
    sealed = shutil.copytree(site / "sealed", tmp_path / "sealed")
    path = max((sealed / "encrypted").glob(pattern))
    path.write_bytes(path.read_bytes()[:-1])
    # An older backup is a known loss once it has been reported. The rest can be repaired, and keeps failing.
    for command in ("verify-checksums", "drill")[: 1 if pattern.startswith("snapshots") else 2]:
        done = admin(command, "--repo", sealed, KEY, site / "key")
        assert done.code == 5, done.out + done.err
    assert pattern != "key.2" or admin("drill", "--repo", sealed, KEY, site / "key").code == 5


def test_wal_push_never_writes_clear_text_into_an_encrypted_repository(admin, site, stopped, tmp_path):
    files = sorted(stopped.archive.iterdir(), key=lambda path: (path.suffix, path.name))
    for path in files:
        assert admin("wal-push", path, tmp_path / "wal", KEY, site / "key").code == 0
    assert admin("wal-push", files[0], tmp_path / "wal", "--begin").code == 2
    assert [path.name for path in tmp_path.iterdir()] == ["encrypted"]
    assert admin("get", "t", "k9", "--until", "latest", "--repo", tmp_path, KEY, site / "key").code == 0


def test_a_node_with_a_key_refuses_an_archive_command_in_clear_text():
    text = (
        '[node]\nid = "n1"\n[backup]\nencryption_key_file = "/key"\n[wal]\narchive_command = "cp %p /a/%f"\n'
    )
    with pytest.raises(ConfigError, match="clear text"):
        config.load(text, "config.toml", {}, {})


@pytest.mark.integration
async def test_a_store_with_a_key_takes_encrypted_backups(site, tmp_path):
    (tmp_path / "repo").mkdir()
    async with neumann.open(tmp_path / "data", encryption_key_file=site / "key") as db:
        await db.put("customers", "ada", "lovelace")
        await db.backup(tmp_path / "repo", name="first")
    words = (b"customers", b"lovelace", b"first")
    assert not any(word in data for data in stored(tmp_path / "repo").values() for word in words)
    with pytest.raises(WrongKey):
        neumann.Repository(tmp_path / "repo").list()
    repository = neumann.Repository(tmp_path / "repo", encryption_key_file=site / "key")
    assert repository.verify("restore").ok
    with repository.open_at(until_name="first") as past:
        assert past.get("customers", "ada").value == "lovelace"


def test_a_part_that_fails_authentication_is_not_the_end_of_the_log(admin, site, tmp_path):
    """Bug: it counted as absent."""
    repo = shutil.copytree(site / "sealed", tmp_path / "repo")
    last = max(repo.glob("encrypted/wal/*.wal"))
    last.rename(f"{last}.part")  # the name is authenticated too
    for words in (("restore", "--until", "latest", "--dry-run"), ("wal-verify",)):
        assert admin(*words, "--repo", repo, KEY, site / "key").code == 5
