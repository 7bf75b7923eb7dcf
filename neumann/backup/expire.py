"""Deletes from a repository what the policy does not keep. In two steps, an hour apart.

The first run writes a record `condemned` with the paths that are to go. A run that is at least an hour later
deletes them, if the policy still says so: whoever sees a mistake in time pins the backup. No process waits.

A table in `tables/` may be wanted by a backup that is just being made. So whatever is deleted stands in a
record that was written before, and all manifests are listed again after that. `create.py` has the other side
of this. A record stays for a day, because another `expire` may still delete by it.

Kill this at any point and run it again, or run two at once: files that are gone are gone, and the rest is as
it was.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from neumann.backup import inventory, policy
from neumann.backup.extent import forget_log
from neumann.backup.inventory import Inventory
from neumann.backup.policy import DAY_NS, Keep, Plan
from neumann.backup.repository import BEGUN, CHECK, CONDEMNED, PIN, RepositoryFiles
from neumann.errors import Unavailable
from neumann.format import names
from neumann.format.times import NS_PER_S, time_text
from neumann.progress import Progress

WAIT_NS = 3600 * NS_PER_S


class Expiry(NamedTuple):
    """What a run does, as paths in the repository.

    deletes       what was condemned an hour ago, or earlier
    condemns      what goes, and is not condemned yet
    waits         what was condemned less than an hour ago
    old_records   records of condemned files that nobody needs any more
    """

    plan: Plan
    deletes: tuple[str, ...]
    condemns: tuple[str, ...]
    waits: tuple[str, ...]
    old_records: tuple[str, ...]


def prepare(repository: RepositoryFiles, found: Inventory, keep: Keep, now_ns: int) -> Expiry:
    """What `carry_out` would do now. Changes nothing."""
    plan = policy.plan(found.facts, keep)
    due: set[str] = set()
    condemned: set[str] = set()
    old = []
    for name, record in repository.read_records(CONDEMNED).items():
        age_ns = now_ns - record["condemned_ns"]
        if age_ns >= 0:  # after a clock was set back, the hour begins anew
            condemned |= set(record["files"])
        if age_ns >= WAIT_NS:
            due |= set(record["files"])
        if not 0 <= age_ns < DAY_NS:
            old.append(name)
    deletes = _deletes(repository, found, plan, due, now_ns)
    going = [*plan.going, *_unneeded_tables(repository, found, set(plan.going), now_ns)]
    deleted = set(deletes)
    left = [path for path in going if path not in deleted]
    return Expiry(
        plan,
        tuple(deletes),
        tuple(path for path in left if path not in condemned),
        tuple(path for path in left if path in condemned),
        tuple(old),
    )


def carry_out(
    repository: RepositoryFiles,
    expiry: Expiry,
    keep: Keep,
    clock: Callable[[], int],
    running: str = "",
    progress: Progress | None = None,
) -> list[str]:
    """Do it, and return the paths that were deleted: those of `expiry`, except what is needed since then."""
    begun_ns = clock()
    files = [*expiry.condemns, *expiry.deletes]
    if files:
        record = {"condemned": time_text(begun_ns), "condemned_ns": begun_ns, "files": files}
        repository.write_record(CONDEMNED, repository.token.hex(), record)
    deleted = []
    if expiry.deletes:
        again = inventory.take(repository, running)
        plan = policy.plan(again.facts, keep)
        going = _deletes(repository, again, plan, set(expiry.deletes), begun_ns)
        backups = {inventory.name_of(repository, backup): backup for backup in again.backups}
        forget_log(repository, {path.removeprefix(f"{names.WAL}/") for path in going})
        for path in going:
            if not 0 <= clock() - begun_ns < WAIT_NS:
                raise Unavailable("this took more than an hour, so it stopped", remedy="run expire again")
            if path in backups:
                repository.remove_backup(backups[path])
                repository.remove_record(PIN, backups[path].id)
            else:
                repository.remove(path)
            deleted.append(path)
            if progress is not None:
                progress(len(deleted), len(going))
        gone = {backup.id for path, backup in backups.items() if path in going}
        for name, check in repository.read_records(CHECK).items():
            if check["backup"] in gone:
                repository.remove_record(CHECK, name)
    for name in expiry.old_records:
        repository.remove_record(CONDEMNED, name)
    return deleted


def _deletes(
    repository: RepositoryFiles, found: Inventory, plan: Plan, due: set[str], now_ns: int
) -> list[str]:
    """Which of the paths that are `due` can be deleted now. A table goes after the last backup with it."""
    going = [path for path in plan.going if path in due]
    tables = _unneeded_tables(repository, found, set(going), now_ns)
    return [*going, *(path for path in tables if path in due)]


def _unneeded_tables(
    repository: RepositoryFiles, found: Inventory, going: set[str], now_ns: int
) -> list[str]:
    """The common tables that no backup names but those that go. None if a manifest can't be read."""
    listed = repository.files.list(f"{repository.location}/{names.TABLES}")
    if not listed:
        return []
    needed: set[str] = set()
    for backup in found.backups:
        path = inventory.name_of(repository, backup)
        if path in going:
            continue
        if backup.manifest is None and repository.files.exists(f"{backup.published.path}/{names.MANIFEST}"):
            return []
        needed |= backup.tables
    for record in repository.read_records(BEGUN).values():
        if now_ns - record["begun_ns"] < DAY_NS:
            needed |= set(record["tables"])
    return [f"{names.TABLES}/{name}" for name in listed if names.parse_table(name) and name not in needed]
