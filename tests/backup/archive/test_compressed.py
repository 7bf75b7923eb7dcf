"""Log files that an `archive_command` has compressed are reported as such, and never as lost."""

import gzip
import subprocess
from pathlib import Path

import pytest

from neumann import Repository
from neumann.errors import Corrupt, NotFound
from tests.backup.files.loss_faults import months
from tests.support.cli import run_admin
from tests.support.histories import segment_files

pytestmark = pytest.mark.integration

__all__ = ["months"]


def compress(paths, suffix=".gz"):
    for path in list(paths):
        data = path.read_bytes()
        path.unlink()
        Path(f"{path}{suffix}").write_bytes(gzip.compress(data))


def restore(months, until="latest"):
    return Repository(months.path).restore(months.root / "new", until=until, dry_run=True)


@pytest.mark.parametrize("which", ["all", "the newest"])
def test_restores_and_checks_say_how_to_unpack(months, monkeypatch, which):
    wal, end = months.path / "wal", months.cluster.archived_end.last
    (months.path / "records/log/extent.json").unlink()
    compress(wal.iterdir() if which == "all" else segment_files(str(wal))[-1:])
    for until in ("latest", end):
        with pytest.raises(NotFound) as refused:
            restore(months, until)
        assert refused.value.detail == {"file_kind": "compressed"}
    command = refused.value.remedy.partition(": ")[2]
    (months.root / "copy").mkdir()
    for words in (
        ["drill"],
        ["verify"],
        ["backup-list"],
        ["wal-verify"],
        ["wal-search"],
        ["backup-copy", months.root / "copy"],
    ):
        ended = run_admin([*words, "--repo", months.path], {}, monkeypatch)
        assert ended.code == NotFound.exit_code and command in ended.out + ended.err, words
    subprocess.run(command, shell=True, check=True)
    report = Repository(months.path).verify()
    assert restore(months).index == end
    assert report.ok
    assert not report.known_losses


def test_files_that_a_restore_does_not_need_may_stay_compressed(months):
    first, *_, last = segment_files(f"{months.path}/wal")
    compress([first])
    Path(f"{last}.gz").write_bytes(gzip.compress(last.read_bytes()))
    assert restore(months).index == months.cluster.archived_end.last


def test_a_file_that_has_kept_its_name(months):
    compress(months.path.glob("wal/*"), suffix="")
    with pytest.raises(Corrupt) as refused:
        restore(months)
    assert refused.value.detail["file_kind"] == "compressed"
