"""Checks what the watchers of tests/sim/coordinating.py receive.

A plain watch gets each change of its table once, in log order. A watch `with_rows` may skip changes, but
must leave no row outdated.
"""

from bisect import bisect_right

from tests.sim.checkers.committed import Committed
from tests.sim.checkers.violation import require

Seen = tuple[int, str, bytes | None]
"""A change that a watcher received: (revision, key, value). The value of a delete is None."""
Cached = tuple[Seen, int]
"""A change that a watch `with_rows` has yielded, with its `since`."""


def check_watched(committed: Committed, text: str, table: str, after: int, seen: list[Seen]) -> None:
    """Compare `seen` with the log's changes to `table`, from after revision `after` to the last one seen.

    `text` names the watcher in messages.
    """
    revisions = [revision for revision, *_ in seen]
    require(revisions == sorted(revisions), f"{text}: not in order")
    require(len(seen) == len({change[:2] for change in seen}), f"{text}: a change came twice")

    last = revisions[-1] if seen else after
    expected = {
        (version.revision, key, version.value)
        for (row_table, key), versions in committed.model.versions.items()
        if row_table == table
        for version in versions
        if after < version.revision <= last
    }
    require(expected >= set(seen), f"{text}: saw what the log does not have: {set(seen) - expected}")

    # The watcher may have stopped in the middle of the last batch.
    missing = {change for change in expected - set(seen) if change[0] < last}
    require(not missing, f"{text}: from {after} to {last} it missed {missing}")


def check_cached(committed: Committed, text: str, table: str, changes: list[Cached]) -> None:
    """Apply `changes` to a cache, and check after each that no row is older than its `since`.

    A row may be newer, because a listing reads each page at a later index than the one it began at.
    """
    history = {
        key: [(version.revision, key, version.value) for version in versions]
        for (row_table, key), versions in committed.model.versions.items()
        if row_table == table
    }
    puts = [seen for seen, _ in changes if seen[2] is not None]
    require(len(puts) == len(set(puts)), f"{text}: a put came twice")
    unknown = set(puts).difference(*history.values())
    require(not unknown, f"{text}: saw what the log does not have: {unknown}")

    cached_revisions: dict[str, int] = {}
    for (revision, key, value), since in changes:
        if value is None:
            cached_revisions.pop(key, None)
        else:
            cached_revisions[key] = revision

        for row_key, versions in history.items():
            is_current = _is_current(cached_revisions.get(row_key), versions, since)
            require(is_current, f"{text}: its row {row_key} is outdated at {since}")


def _is_current(revision: int | None, versions: list[Seen], since: int) -> bool:
    """Return whether a row had this revision at index `since` or later. None means that it was absent."""
    count = bisect_right(versions, since, key=lambda version: version[0])
    if not count:
        return True
    if revision is None:
        return any(value is None for _, _, value in versions[count - 1 :])
    return revision >= versions[count - 1][0]
