"""Changes as JSON Lines, without loss: what `neumann-admin diff` writes and `revert --input` reads.

Values have the form of format/values.py. Times are text, because many JSON tools round large integers.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from typing import Any

from neumann.backup.archive.targets import parse_time
from neumann.client.rows import Row, row_of
from neumann.client.undo.row_change import RowChange
from neumann.errors import BadInput
from neumann.format import values
from neumann.format.times import time_text


def change_line(change: RowChange) -> str:
    """Return the line of a change, without the line break."""
    fields = {
        "table": change.table,
        "key": change.key,
        "before": _side_json(change.before, change.before_expires_ns),
        "after": _side_json(change.after, change.after_expires_ns),
        "writes": change.writes,
        "index": change.index,
        "time": time_text(change.time_ns),
        "cluster_id": change.cluster_id,
        "before_postponed_ns": change.before_postponed_ns,
    }
    return json.dumps(fields, ensure_ascii=False)


def read_changes(lines: Iterable[bytes], name: str) -> Iterator[RowChange]:
    """Parse the lines of the file `name`. Raise BadInput at the first invalid one."""
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            yield _change(values.parse(line))
        except BadInput as error:
            raise BadInput(
                f"{name}, line {number}: {error.message}; nothing was written",
                remedy="each line must be one that neumann-admin diff --format json prints",
                detail={"line": number},
            ) from error


def _side_json(row: Row | None, expires_ns: int | None) -> dict[str, Any] | None:
    if row is None:
        return None
    return {
        "value": values.plain(row.value),
        "revision": row.revision,
        "time": time_text(row.time_ns),
        "expires": None if expires_ns is None else time_text(expires_ns),
    }


def _change(fields: object) -> RowChange:
    table = _field(fields, "table", str)
    key = _field(fields, "key", str)
    before, before_expires_ns = _side(table, key, _field(fields, "before", dict | None))
    after, after_expires_ns = _side(table, key, _field(fields, "after", dict | None))
    return RowChange(
        table,
        key,
        before,
        after,
        before_expires_ns,
        after_expires_ns,
        cluster_id=_field(fields, "cluster_id", str),
        writes=_field(fields, "writes", int),
        index=_field(fields, "index", int),
        time_ns=parse_time(_field(fields, "time", str)),
        before_postponed_ns=_field(fields, "before_postponed_ns", int),
    )


def _side(table: str, key: str, fields: object) -> tuple[Row | None, int | None]:
    if fields is None:
        return None, None
    packed = values.from_json(_field(fields, "value", object))
    revision = _field(fields, "revision", int)
    time_ns = parse_time(_field(fields, "time", str))
    expires = _field(fields, "expires", str | None)
    return row_of(table, key, (packed, revision, time_ns)), None if expires is None else parse_time(expires)


def _field(fields: object, name: str, kind: Any) -> Any:
    """No field has a default: a missing `before` would otherwise delete the row."""
    if not isinstance(fields, dict) or name not in fields:
        raise BadInput(f"the field {name} is missing")
    if not isinstance(fields[name], kind):
        raise BadInput(f"the field {name} has the wrong type")
    return fields[name]
