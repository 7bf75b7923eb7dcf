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
    """`writers` are in the order of the log. Position N is the state after the first N of them."""
    states = [{}]
    positions = {}
    for call in writers:
        positions[call.name] = len(states) - 1
        states.append(states[-1] | call.writes)

    calls = [*writers, *readers]
    events = [(call.begun_ns, "begin", call) for call in calls]
    events += [(call.ended_ns, "end", call) for call in calls]
    earliest = 0
    for _, event, call in sorted(events):
        if event == "end":
            earliest = max(earliest, positions[call.name] + bool(call.writes))
            continue
        candidates = [positions[call.name]] if call.writes else range(earliest, len(states))
        for position in candidates:
            if position >= earliest and call.reads == {key: states[position].get(key) for key in call.reads}:
                positions[call.name] = position
                break
        else:
            raise NotSerializable(f"{call} fits no position from {earliest} on: {states[earliest]}")
