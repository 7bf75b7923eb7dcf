"""The times that a `WriterGuard` (one_writer.py) keeps, and what they mean for it. No I/O.

All times are in seconds, on a clock that keeps running while the machine sleeps.
"""

import math
from dataclasses import dataclass
from enum import Enum, auto

from neumann.backup.files.writer_record import SILENCE_S
from neumann.errors import InUse

_UNCONFIRMED_S = 7.0
"""How long a holder serves without a confirmed record while another instance waits. The next round of its
watch then tells the row caches, which is still before SILENCE_S has passed."""


@dataclass(slots=True)
class Wait:
    """One wait of a start for the record.

    Attributes:
        is_kept: Whether the directory has its state. Otherwise it waits for a restore or a first start.
        end_s: Until when a living holder may close the store.
        unanswered_end_s: From when an outage ends a wait in which no holder has answered.
        in_use_error: The error if the wait ends without the record. It is set once the holder has answered.
    """

    is_kept: bool = True
    end_s: float = math.inf
    unanswered_end_s: float = math.inf
    in_use_error: InUse | None = None


class Doubt(Enum):
    """Why an instance may have a successor that it has not seen."""

    CUT_OFF = auto()
    """Another instance waits for the store, and this one can't answer it."""
    FROZEN = auto()
    """This instance has not tried to read the record for as long as a newcomer waits."""


class Contact:
    """Tracks an instance's contact with the record, and decides whether that is too poor to serve.

    Attributes:
        is_contested: Whether another instance was waiting when this one last confirmed its record.
    """

    def __init__(self, now_s: float) -> None:
        self.is_contested = False
        self._tried_s = now_s
        self._confirmed_s = now_s
        self._asked_s = -math.inf
        self._has_missed_step = False

    def doubt(self, now_s: float) -> Doubt | None:
        """Return why the instance must not serve now, or None. This is on the path of every write."""
        if self.is_contested and (self._has_missed_step or now_s - self._confirmed_s > _UNCONFIRMED_S):
            return Doubt.CUT_OFF
        if now_s - self._tried_s > SILENCE_S:
            return Doubt.FROZEN
        return None

    def was_frozen(self, now_s: float) -> bool:
        return now_s - self._tried_s > SILENCE_S

    def note_try(self, began_s: float) -> None:
        """Record a step that began at this time, whether it has succeeded, has failed or hangs."""
        self._tried_s = max(self._tried_s, began_s)

    def note_miss(self) -> None:
        """Record a step that has failed, or has not found this directory's repository."""
        self._has_missed_step = True

    def note_question(self, now_s: float) -> None:
        """Record that the holder has found the question of a waiting instance."""
        self._asked_s = now_s
        self.is_contested = True

    def note_confirmation(self, began_s: float) -> None:
        """Record a request that began at this time, and showed or left the record without a question."""
        self._confirmed_s = began_s
        self._has_missed_step = False
        self.is_contested = began_s - self._asked_s < SILENCE_S

    def forget_question(self) -> None:
        self._asked_s = -math.inf
        self.is_contested = False
