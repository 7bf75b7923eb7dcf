"""Copies a repository to a second place, such as one at another site. Only what is missing there is moved.

Everything is checked on its way, as if it came from a node: the log by `archive/push.py`, each backup by
`create.py`, with its manifest last. So a kill at any moment, a second copy at the same time and a repetition
do no harm. Nothing is deleted there: `expire` does that in each place.

The log is copied up to its last sealed segment. The source keeps a record of when it was copied, and where.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from neumann.archive.push import push
from neumann.backup import create, inventory
from neumann.backup.checks import READ, Check, write_check
from neumann.backup.extent import note_log
from neumann.backup.repository import BACKUP, COPY, PIN, Backup, RepositoryFiles
from neumann.env.doors import ReadableFile
from neumann.env.files import read_file, size_of
from neumann.errors import BadInput, Corrupt, FormatTooNew, NeumannError, NotFound
from neumann.format import names
from neumann.format.checksum import digest
from neumann.format.times import time_text
from neumann.progress import Progress
from neumann.snapshot.publish import table_path


class Copied(NamedTuple):
    """What was brought, by name. `newest` is the newest backup that is there now, "" for none.

    `wrong` has an error for each file that was not copied, because it is damaged.
    """

    log: list[str]
    backups: list[str]
    moved_bytes: int
    newest: str
    wrong: list[NeumannError]


def copy(
    source: RepositoryFiles,
    target: RepositoryFiles,
    clock: Callable[[], int],
    progress: Progress | None = None,
) -> Copied:
    """Copy what the target lacks. WrongHistory if it is another cluster's."""
    if source.location == target.location:
        raise BadInput(f"{source.location} is the place to copy from", remedy="name another place")
    backups = source.backups()
    there = {backup.id for backup in target.backups() if backup.is_complete}
    missing = [backup for backup in reversed(backups) if backup.id not in there]
    log = _missing_log(source, target)
    if not backups and not source.files.list(f"{source.location}/{names.WAL}"):
        raise NotFound(f"{source.location} has no backup and no log", remedy="is it the right place?")
    moved_bytes, copied, wrong = 0, set[str](), list[NeumannError]()
    work: list[Backup | str] = [*missing, *log]
    for number, one in enumerate(work):
        name = one.id if isinstance(one, Backup) else one
        try:
            if isinstance(one, Backup):
                moved_bytes += _copy_backup(source, target, one, clock())
            else:
                begins = names.parse_history(one) is not None
                path = f"{source.location}/{names.WAL}/{one}"
                moved_bytes += push(source.files, path, target.folder(names.WAL), create=begins).bytes
            copied.add(name)
        except (Corrupt, FormatTooNew) as error:
            wrong.append(error)
        except (FileNotFoundError, NotFound) as error:
            what = "a table of the backup" if isinstance(one, Backup) else "the segment"
            wrong.append(NotFound(f"{what} {name} is missing in {source.location}: {error}"))
        if progress is not None:
            progress(number + 1, len(work))
    _copy_pins(source, target, there | copied)
    if log and not wrong:
        note_log(target)
    newest = next((backup.id for backup in backups if backup.id in there | copied), "")
    body = {"place": target.location, "time": time_text(clock(), 3), "backup": newest, "wrong": len(wrong)}
    source.write_record(COPY, digest(target.location.encode()).hex()[:16], body)
    brought = [backup.id for backup in missing if backup.id in copied]
    return Copied([name for name in log if name in copied], brought, moved_bytes, newest, wrong)


def _missing_log(source: RepositoryFiles, target: RepositoryFiles) -> list[str]:
    """Histories and segments that the target lacks, or has in another size; the histories first. Also those
    of which a killed copy left something: another push removes that."""
    here, there = f"{source.location}/{names.WAL}", f"{target.location}/{names.WAL}"
    listed = source.files.list(here)
    known = set(target.files.list(there))
    left = [name.removesuffix(names.TEMPORARY) for name in known if name.endswith(names.TEMPORARY)]
    known -= {name.rpartition(".")[0] for name in left}
    histories = [name for name in listed if names.parse_history(name) is not None]
    segments = [name for name in listed if names.parse_segment(name) is not None]
    return [
        name
        for name in histories + segments
        if name not in known
        or size_of(source.files, f"{here}/{name}") != size_of(target.files, f"{there}/{name}")
    ]


def _copy_pins(source: RepositoryFiles, target: RepositoryFiles, backups: set[str]) -> None:
    """Pin these backups there for at least as long as here."""
    there = inventory.read_pins(target)
    for name, until_ns in inventory.read_pins(source).items():
        if name in backups and until_ns > there.get(name, 0) and (pin := source.read_record(PIN, name)):
            target.write_record(PIN, name, pin)


def _copy_backup(source: RepositoryFiles, target: RepositoryFiles, backup: Backup, now_ns: int) -> int:
    """Returns the number of bytes that were moved. The target counts the backup as verified."""
    path = backup.published.path
    manifest = read_file(source.files, f"{path}/{names.MANIFEST}")
    made = create.create(target, create.Source(manifest, _Tables(source, path)), now_ns)
    if record := source.read_record(BACKUP, backup.id):
        target.write_record(BACKUP, backup.id, record)
    timeline, index = str(made.manifest.history.timeline), made.manifest.point.index
    state_ns = inventory.state_ns(backup)
    write_check(target, Check(backup.id, READ, now_ns, "", timeline, index, state_ns))
    return made.moved_bytes


class _Tables:
    """The tables of a backup by their names, wherever they are in its repository."""

    def __init__(self, repository: RepositoryFiles, directory: str) -> None:
        self._files = repository.files
        self._directory = directory

    def open(self, path: str) -> ReadableFile:
        table = names.parse_table(path)
        assert table is not None
        return self._files.open(table_path(self._files, self._directory, table))
