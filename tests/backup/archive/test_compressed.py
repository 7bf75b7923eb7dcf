"""Log files that an `archive_command` has compressed are reported as such, and never as lost.

The fixture `months` is a repository at `months.path` with three backups, and log between and after them.
"""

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
    """Replace each file with a gzip file whose name has this suffix."""
    for path in list(paths):
        data = path.read_bytes()
        path.unlink()
        Path(f"{path}{suffix}").write_bytes(gzip.compress(data))


def dry_run_restore(months, until="latest"):
    return Repository(months.path).restore(months.root / "new", until=until, dry_run=True)


@pytest.mark.parametrize("which", ["all", "the newest"])
def test_restores_and_checks_say_how_to_unpack(months, monkeypatch, which):
    wal, end = months.path / "wal", months.cluster.archived_end.last
    (months.path / "records/log/extent.json").unlink()
    compress(wal.iterdir() if which == "all" else segment_files(str(wal))[-1:])

    # A restore is refused, and its remedy ends with the shell command that unpacks the files.
    for until in ("latest", end):
        with pytest.raises(NotFound) as refused:
            dry_run_restore(months, until)
        assert refused.value.detail == {"file_kind": "compressed"}
    command = refused.value.remedy.partition(": ")[2]

    # Other commands that read the log print the same shell command.
    (months.root / "copy").mkdir()
    for words in (
        ["drill"],
        ["verify"],
        ["backup-list"],
        ["wal-verify"],
        ["wal-search"],
        ["backup-copy", months.root / "copy"],
    ):
        result = run_admin([*words, "--repo", months.path], {}, monkeypatch)
        assert result.code == NotFound.exit_code, words
        assert command in result.out + result.err, words

    # After that command, nothing is missing.
    subprocess.run(command, shell=True, check=True)
    report = Repository(months.path).verify()
    assert dry_run_restore(months).index == end
    assert report.ok
    assert not report.known_losses


def test_files_that_a_restore_does_not_need_may_stay_compressed(months):
    first, *_, last = segment_files(f"{months.path}/wal")
    compress([first])
    Path(f"{last}.gz").write_bytes(gzip.compress(last.read_bytes()))

    assert dry_run_restore(months).index == months.cluster.archived_end.last


def test_a_file_that_has_kept_its_name(months):
    """A compressed file without the suffix .gz is corrupt, and the error says that it is compressed."""
    compress(months.path.glob("wal/*"), suffix="")

    with pytest.raises(Corrupt) as refused:
        dry_run_restore(months)
    assert refused.value.detail["file_kind"] == "compressed"
