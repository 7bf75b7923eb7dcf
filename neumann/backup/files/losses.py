"""Known losses: corruption that a check has reported, and that a restore of `latest` does not need.

A lost segment or old backup cannot be repaired from the cluster, so it must not fail every drill until it
expires. The first check that finds it fails, and records it in `records/log/losses`. From then on the listed
windows leave it out, and checks report it as a known loss. While `latest` cannot be restored, nothing is
excused. If the record is lost, the next check fails once more and writes it again.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from neumann.backup.archive.catalog import Catalog
from neumann.backup.files.repository import LOG, Backup, RepositoryFiles
from neumann.backup.restore.path import Snapshot, Survey, all_windows, empty_snapshots, latest_refusal
from neumann.errors import ArchiveGap, Corrupt, NeumannError
from neumann.format import names
from neumann.storage.snapshot.publish import table_path

_NAME = "losses"


class Loss(NamedTuple):
    """What identifies a loss. `kind` is the code of its error, and `path` is relative to the repository. The
    indexes are those of the lost entries, or 0 if they are unknown."""

    kind: str
    path: str = ""
    timeline: str = ""
    first_index: int = 0
    last_index: int = 0


class Losses(NamedTuple):
    """What earlier checks found, and the ids of corrupt backups. The message of each loss is stored only for
    0.3.0, which compares messages."""

    messages: Mapping[Loss, str] = {}
    backups: frozenset[str] = frozenset()

    def has(self, repository: RepositoryFiles, problem: NeumannError) -> bool:
        """Whether this problem was reported before."""
        return _loss_of(repository, problem) in self.messages

    @property
    def segments(self) -> list[str]:
        """The names of the segments that were found corrupt."""
        return sorted(
            {name for loss in self.messages for name in re.findall(r"[0-9a-f-]+\.wal\b", loss.path)}
        )


def read_losses(repository: RepositoryFiles) -> Losses:
    """The record, which is empty for a repository without losses. Corrupt if it is unreadable."""
    record = repository.read_unless_corrupt(LOG, _NAME)
    messages = record.get("errors", ())
    losses = [Loss(**one) for one in record["losses"]] if "losses" in record else map(_parse_0_3, messages)
    known = {loss: message for loss, message in zip(losses, messages, strict=True) if loss is not None}
    return Losses(known, frozenset(record.get("backups", ())))


def record_losses(
    repository: RepositoryFiles, problems: Sequence[NeumannError], backups: Collection[str], *, replace: bool
) -> None:
    """Store these problems, and all `backups` that are corrupt. A check that read everything `replace`s the
    earlier problems, which forgets those that were repaired."""
    before = read_losses(repository)
    known = {} if replace else dict(before.messages)
    for problem in problems:
        if (loss := _loss_of(repository, problem)) is not None:
            known[loss] = before.messages.get(loss) or problem.message.replace(f"{repository.location}/", "")
    now = Losses(dict(sorted(known.items())), frozenset(backups))
    if now != before and now == Losses():
        repository.remove_record(LOG, _NAME)
    elif now != before:
        record = {"losses": [loss._asdict() for loss in now.messages], "errors": [*now.messages.values()]}
        repository.write_record(LOG, _NAME, record | {"backups": sorted(now.backups)})


def is_loss(problem: NeumannError) -> bool:
    """Whether this is missing or corrupt log or backup data. An operator can repair the other problems: the
    work of another cluster, and the files whose errors name a `file_kind` (record, history, key)."""
    return isinstance(problem, ArchiveGap | Corrupt) and "file_kind" not in problem.detail


def rescan(catalog: Catalog, losses: Losses) -> None:
    """Read the segments again that were found corrupt, because their headers alone may look intact."""
    for name in losses.segments:
        if (begin := names.parse_segment(name)) is not None and (segment := catalog.last_to_begin(*begin)):
            catalog.scan(segment, bodies=True)


def affected_backups(
    repository: RepositoryFiles, backups: Sequence[Backup], problems: Sequence[NeumannError]
) -> set[str]:
    """The ids of the backups whose own files these problems concern. A table file that was uploaded again
    has the same name as the corrupt one, so files are compared by identity."""
    paths = {str(problem.detail["path"]) for problem in problems if "path" in problem.detail}
    corrupt = {_identity(repository, path) for path in paths if names.parse_table(path.rpartition("/")[2])}
    tables = {path.rpartition("/")[2] for path in paths}
    return {
        backup.id
        for backup in backups
        if backup.published.path in paths
        or any(
            _identity(repository, table_path(repository.files, backup.published.path, ref.digest)) in corrupt
            for ref in (backup.manifest.tables if backup.manifest is not None else ())
            if names.table_name(ref.digest) in tables
        )
    }


def without_backups(log: Survey, backups: Sequence[Backup], lost: Collection[str]) -> tuple[Survey, bool]:
    """The survey with windows that start at no `lost` backup, and whether `latest` can still be restored."""
    catalog = log.catalog
    bases = [
        Snapshot(backup.manifest, backup.published.path, "snapshot")
        for backup in backups
        if backup.manifest is not None and backup.is_complete
    ]
    bases = [one for one in bases if one.manifest.snapshot_id not in lost] + empty_snapshots(
        catalog, bases, 1
    )
    by_timeline = all_windows(catalog, bases)
    recoverable = {
        str(lineage.timeline): by_timeline[lineage.timeline]
        for lineage in log.lineages
        if str(lineage.timeline) in log.recoverable
    }
    is_restorable = log.latest is not None and latest_refusal(catalog, bases, log.latest) is None
    return log._replace(recoverable=recoverable), is_restorable


def _loss_of(repository: RepositoryFiles, problem: NeumannError) -> Loss | None:
    """None unless the error's `detail` names what is lost. Such a problem is never excused."""
    fields: dict[str, Any] = {
        name: problem.detail[name] for name in Loss._fields[1:] if name in problem.detail
    }
    if not fields or not is_loss(problem):
        return None
    loss = Loss(problem.code, **fields)
    return loss._replace(path=loss.path.removeprefix(f"{repository.location}/"))


def _parse_0_3(message: str) -> Loss | None:
    """The loss in a message that 0.3.0 stored. These patterns must not follow today's wording."""
    if match := re.match(r"timeline (\S+): entries (\d+)\.\.(\d+) are missing", message):
        return Loss(ArchiveGap.code, "", match[1], int(match[2]), int(match[3]))
    if match := re.match(r"wal: the log of timeline (\S+) is gone", message):
        return Loss(ArchiveGap.code, "", match[1])
    if match := re.match(r"wal: (\S+) (?:began with|had) (\S+), and that file is gone", message):
        return Loss(ArchiveGap.code, f"{names.WAL}/{match[2]}", match[1])
    if match := re.match(r"((?:wal|snapshots|tables)/[^\s,:]+)(?:, offset \d+, index (\d+))?", message):
        return Loss(Corrupt.code, match[1], first_index=int(match[2] or 0))
    return None


def _identity(repository: RepositoryFiles, path: str) -> tuple[str, int] | str:
    """A remote host reports no inode. There, equal link counts stand for one file."""
    with contextlib.suppress(FileNotFoundError):
        stat = repository.files.stat(path)
        if stat.links > 1:
            return path.rpartition("/")[2], stat.inode or stat.links
    return path
