"""A cluster that archives its log."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from neumann.node.node import Node


def archive_in(root: Path) -> Path:
    archive = root / "archive"
    archive.mkdir(exist_ok=True)
    return archive


def settings(root: Path, command: str | None = None) -> dict[str, Any]:
    """Archive with cp or another command. No segment is sealed because of its age."""
    archive = archive_in(root)
    command = f"cp %p {archive}/%f" if command is None else command
    return {"archive_command": command, "archive_timeout": 600.0, "retain_entries": 0}


def archiving(node: Node) -> tuple[bool, int]:
    assert node.replica is not None
    return tuple(node.replica.state.archiving)  # type: ignore[return-value]
