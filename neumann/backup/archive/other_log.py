"""Distinguishes a damaged copy of a segment from a different log under the same name. No I/O.

A cluster that was rolled back to images of its disks writes new entries under names that it has already
archived. The archived files are then the only copy of the writes after the images.
"""

from __future__ import annotations

from neumann.errors import Corrupt, FormatTooNew
from neumann.format.segment import SEGMENT_HEADER_BYTES
from neumann.remedy import admin_command
from neumann.storage.wal.segment_file import intact_frames


def has_other_log(archived: bytes, segment: bytes) -> bool:
    """Whether the readable frames of an archived file are not a prefix of this intact segment."""
    try:
        end = intact_frames(archived, "the archived file").bytes
    except (Corrupt, FormatTooNew):  # without a header, no frame is readable
        return False
    return end > SEGMENT_HEADER_BYTES and not segment.startswith(archived[:end])


def rollback_remedy(archive: str) -> str:
    """The operator's choice between the log in this archive and the cluster's own.

    `rejoin` comes first, or a snapshot that the node has taken since the rollback could count as `latest`.
    """
    restore = admin_command("restore", "--until", "latest", "--wal-dir", archive)
    return (
        "if this cluster was rolled back to images of its disks, the archive has the later writes: to return "
        "to them, and lose the writes since the rollback, stop all nodes, run neumann-admin rejoin on each, "
        f"and then {restore} on one; to keep the present rows instead, or if a copy of this cluster "
        "archives there, point archive_command at NEW_REPOSITORY/wal, reload, and run "
        "neumann-admin backup --init --repo NEW_REPOSITORY"
    )
