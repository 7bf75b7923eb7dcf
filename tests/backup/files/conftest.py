"""The fixtures that several test files here share."""

from tests.backup.files.loss_faults import months

__all__ = ["months"]
