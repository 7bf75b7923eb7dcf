"""Makes the fixture `months` of loss_faults.py available to all tests in this directory."""

from tests.backup.files.loss_faults import months

__all__ = ["months"]
