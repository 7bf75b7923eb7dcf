"""Describes a published snapshot as a JSON object, in the form that all interfaces show."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from neumann.format.manifest import layout_digest
from neumann.format.times import time_text
from neumann.storage.snapshot.publish import Published

if TYPE_CHECKING:
    from neumann.format.admin_replies import ListedSnapshotJson, SnapshotDetailReply, TableFileJson
    from neumann.format.status_replies import MemberJson


def summary(published: Published) -> ListedSnapshotJson:
    """Return the short description of a snapshot, for lists."""
    manifest, time_ns = published.manifest, published.time_ns
    if manifest is not None and time_ns and manifest.point == manifest.history.base:
        # The first snapshot of a restored cluster shows the time of the restore, when it became the state.
        time_ns = manifest.history.records[-1].time_ns

    fields: ListedSnapshotJson = {
        "id": published.id,
        "index": published.index,
        "term": published.term,
        "time": time_text(time_ns) if time_ns else None,
        "bytes": published.bytes,
        "complete": published.complete,
        "asked": published.asked,
    }
    return fields | {"damage": published.corruption} if published.corruption else fields


def detail(published: Published) -> SnapshotDetailReply:
    """Return the summary together with the contents of the manifest, if that is readable."""
    manifest = published.manifest
    if manifest is None:
        return cast("SnapshotDetailReply", summary(published))

    tables: list[TableFileJson] = [
        {
            "digest": table.name,
            "rows": table.rows,
            "tombstones": table.tombstones,
            "raw_bytes": table.raw_bytes,
        }
        for table in manifest.tables
    ]
    members: list[MemberJson] = [
        {"node_id": member.node_id, "address": member.address, "role": member.role}
        for member in manifest.configuration.members
    ]
    return {
        **summary(published),
        "path": published.path,
        "digest": layout_digest(manifest).hex(),
        "cluster_id": manifest.history.cluster_id.hex(),
        "timeline": str(manifest.history.timeline),
        "members": members,
        "archived_through": manifest.archiving.through if manifest.archiving.on else None,
        "feature_level": manifest.feature_level,
        "tables": tables,
    }
