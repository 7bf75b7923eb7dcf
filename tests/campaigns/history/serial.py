"""Decides whether a history of transactions is strictly serializable.

The log orders the transactions that wrote. One that only read needs a position between them at which all its
reads hold. No transaction may come before one that had ended when it began. Giving each reader its earliest
possible position leaves the most room for later ones, so no search is needed.
"""

from typing import NamedTuple


class NotSerializable(AssertionError):
    """No serial order explains the history."""


class Call(NamedTuple):
    """The last attempt of one `transact`. `reads` and `writes` map keys to values, or to None if absent."""

    name: str
    begun_ns: int
    ended_ns: float
    reads: dict
    writes: dict


def check(writers, readers):
    """Raise NotSerializable unless the calls are strictly serializable.

    `writers` are in the order of the log. Position N is the state after the first N of them.
    """
    states = [{}]
    positions = {}
    for call in writers:
        positions[call.name] = len(states) - 1
        states.append(states[-1] | call.writes)

    # Go through the calls in real time. `earliest` is the lowest position for a call that begins now.
    calls = [*writers, *readers]
    events = [(call.begun_ns, "begin", call) for call in calls]
    events += [(call.ended_ns, "end", call) for call in calls]
    earliest = 0
    for _, event, call in sorted(events):
        if event == "end":
            position_after = positions[call.name] + (1 if call.writes else 0)
            earliest = max(earliest, position_after)
            continue

        # A writer's position is fixed by the log, and a reader takes the first one that fits.
        candidates = [positions[call.name]] if call.writes else range(earliest, len(states))
        for position in candidates:
            if position >= earliest and _reads_hold(call, states[position]):
                positions[call.name] = position
                break
        else:
            raise NotSerializable(f"{call} fits no position from {earliest} on: {states[earliest]}")


def _reads_hold(call, state):
    return call.reads == {key: state.get(key) for key in call.reads}
