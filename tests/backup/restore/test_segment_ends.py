"""An automatic restore from a copy of a repository records where its segments end, as the original had.

A running node probes its repository, and caches the end of each log file in a record (`ProbeCache`, stored as
records/log/seals-*). A copy lacks those ends. The probe's `uses_parent` says whether a timeline without a
backup of its own can be restored through the files of its ancestors. The fixture `location` is an empty
repository on each backend.
"""

import errno
import json
import os
from unittest.mock import Mock

import pytest

from neumann import Repository
from neumann.backends.directory import DirectoryBackend
from neumann.backends.keys import create_key_file
from neumann.backup.archive.log_keys import NO_END
from neumann.backup.archive.writer import ensure_history
from neumann.backup.copy import copy
from neumann.backup.files.access import opened
from neumann.backup.files.probe_cache import ProbeCache
from neumann.backup.restore.automatic_restore import restore_latest
from neumann.config import BackupConfig, Config, NodeConfig
from neumann.env.disk import RealDisk
from neumann.node.protection import repository_probe
from neumann.storage.store.manifests import load_newest
from tests.support.aged_repository import add_part, write_aged
from tests.support.bucket import LOCATION, serving
from tests.support.tiers import in_release

SEGMENTS = 18


@pytest.fixture
def source(tmp_path):
    """A repository with one segment, a backup, SEGMENTS more segments and a part, but no such record."""
    root = tmp_path / "source"
    write_aged(root, SEGMENTS + 1, per_backup=SEGMENTS)
    add_part(root)
    return root


def restore_automatically(directory, location, key_file=""):
    """Restore as `restore_if_missing` does, and return the new history."""
    backup = BackupConfig(protect=str(location), encryption_key_file=key_file)
    with opened(str(location), key_file) as (env, _):
        restore_latest(env, Config(node=NodeConfig(id="n1", data_dir=str(directory)), backup=backup))
    return load_newest(RealDisk(), f"{directory}/store").history


def test_a_probe_of_an_encrypted_directory_closes_its_files(source, tmp_path):
    """Bug: the leader leaked a file descriptor for each segment whose end it read."""
    location, key_file = str(tmp_path / "copy"), str(tmp_path / "key")
    os.mkdir(location)
    create_key_file(key_file)
    with opened(str(source)) as (_, original), opened(location, key_file) as (_, target):
        copy(original, target, lambda: 0)
    parent = restore_automatically(tmp_path / "data", location, key_file).prefix(1)

    with opened(location, key_file) as (_, repository):
        descriptors = len(os.listdir("/dev/fd"))
        probed = repository_probe.probe_repository(
            repository, parent, NO_END, repository_probe.Findings(), {}
        )

        assert len(probed.cache.ends) >= SEGMENTS
        assert len(os.listdir("/dev/fd")) <= descriptors


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("location", ["directory", *in_release("long", ["host", "store"])], indirect=True)
def test_the_node_confirms_the_log_of_a_copy(source, location, tmp_path, monkeypatch, is_encrypted):
    key_file = ""
    if is_encrypted:
        key_file = str(tmp_path / "key")
        create_key_file(key_file)
    with opened(str(source)) as (_, original), opened(location, key_file) as (_, target):
        copy(original, target, lambda: 0)

    history = restore_automatically(tmp_path / "data", location, key_file)
    parent = history.prefix(1)
    with opened(location, key_file) as (_, repository):
        ensure_history(repository.backend, history, is_new=True)

        # The restore has recorded what a probe without a cache finds.
        recorded = ProbeCache.read(repository, parent.timeline).ends
        assert (
            recorded
            == repository_probe.probe_repository(
                repository, parent, NO_END, repository_probe.Findings(), {}
            ).cache.ends
        )

        # So a probe that may not read all segments still confirms the parent's log.
        monkeypatch.setattr(repository_probe, "_NEW_SEGMENTS_MAX", SEGMENTS - 1)
        assert repository_probe.probe_repository(
            repository, history, history.base.index, None, {}
        ).uses_parent

        # It notices if a segment disappears.
        repository.remove(f"wal/{min(recorded)}")
        assert not repository_probe.probe_repository(
            repository, history, history.base.index, None, {}
        ).uses_parent


def test_an_ordinary_start_reads_the_record_once_and_does_not_write_it(source, tmp_path, monkeypatch):
    restore_automatically(tmp_path / "first", source)
    read = Mock(wraps=ProbeCache.read)
    write = Mock()
    monkeypatch.setattr(ProbeCache, "read", read)
    monkeypatch.setattr(ProbeCache, "write", write)

    restore_automatically(tmp_path / "second", source)

    assert read.call_count == 1
    assert write.call_count == 0


@pytest.mark.integration
@pytest.mark.parametrize("has_record", [True, False])
def test_a_start_after_a_short_run_completes_the_parents_record(source, tmp_path, monkeypatch, has_record):
    history = restore_automatically(tmp_path / "first", source)
    with opened(str(source)) as (_, repository):
        ensure_history(repository.backend, history, is_new=True)
    [record] = source.glob("records/log/seals-*")
    complete = record.read_bytes()
    record.unlink()
    if has_record:  # A copy has a record without the ends of the segments.
        with opened(str(source)) as (_, repository):
            ProbeCache().write(repository, history.records[-1].parent)

    with serving(source) as bucket:
        for name, value in bucket.environ.items():
            monkeypatch.setenv(name, value)
        restore_automatically(tmp_path / "second", LOCATION)

    assert json.loads(record.read_bytes())["files"].keys() == json.loads(complete)["files"].keys()


def test_an_operators_restore_records_nothing(source, tmp_path):
    before = sorted(source.rglob("*"))
    Repository(source).restore(tmp_path / "data", until="latest")
    assert sorted(source.rglob("*")) == before


def test_a_read_only_repository_restores(source, tmp_path, monkeypatch):
    refusal = OSError(errno.EROFS, os.strerror(errno.EROFS))
    monkeypatch.setattr(DirectoryBackend, "write", Mock(side_effect=refusal))

    assert restore_automatically(tmp_path / "data", source).timeline.counter == 2
    assert not list(source.glob("records/log/seals-*"))
