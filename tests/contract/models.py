"""The models of the typed tables in the contract."""

import enum
from datetime import UTC, datetime

NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)


class Plan(enum.Enum):
    FREE = "free"
    PAID = "paid"
