"""The fixtures that several test files here share."""

from tests.node.replica.expiring import clock

__all__ = ["clock"]
