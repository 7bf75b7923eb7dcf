"""Records every change of a simulated disk, so that any beginning of the record can be repeated.

replay.py does so on a disk of its own, change by change, and says what is not synced at each moment: what a
power failure may keep or lose. Files and directories are named by their inode numbers, like an open file,
whose name may change. tests/campaigns/crash uses this.
"""

from __future__ import annotations

from typing import NamedTuple

from tests.sim.inode import DirectoryNode, FileNode, LinkNode, Node, Resize, Write


class ContentChange(NamedTuple):
    """A write, a truncation or an allocation."""

    file: int
    change: Write | Resize


class ContentSync(NamedTuple):
    """fdatasync of a file."""

    file: int


class NamesChange(NamedTuple):
    """Names in directories: (directory, name, its new target, or None). `blanks`: new targets."""

    steps: tuple[tuple[int, str, int | None], ...]
    blanks: tuple[Node, ...]

    @classmethod
    def of(cls, steps: tuple[tuple[DirectoryNode, str, Node | None], ...]) -> NamesChange:
        """That change, with inode numbers."""
        numbered = tuple((d.number, name, node.number if node else None) for d, name, node in steps)
        return cls(numbered, tuple(_blank(node) for _, _, node in steps if node is not None))


class NamesSync(NamedTuple):
    """fsync of a directory."""

    directory: int


class Change(NamedTuple):
    """One change. `what` and `path` describe it for people."""

    what: str
    path: str
    does: ContentChange | ContentSync | NamesChange | NamesSync


def _blank(node: Node) -> Node:
    if isinstance(node, LinkNode):
        return LinkNode(node.number, node.content)
    return DirectoryNode(node.number) if isinstance(node, DirectoryNode) else FileNode(node.number)
