"""The checker of transactions (serial.py) accepts concurrent readers, and finds the textbook anomalies.

`check` takes the transactions that wrote, in the order of the log, and those that only read. A read of None
means that the key was absent.
"""

import pytest

from tests.campaigns.history.serial import Call, NotSerializable, check

pytestmark = pytest.mark.integration


def reader(name, *, during, reads):
    return Call(name, *during, reads, writes={})


WRITE = Call("write", begun_ns=10, ended_ns=20, reads={"c": None}, writes={"a": 1, "b": 1})

# The writers and the readers of each anomaly
ANOMALIES = {
    "read skew": ([WRITE], [reader("r", during=(0, 30), reads={"a": None, "b": 1})]),
    "stale read": ([WRITE], [reader("r", during=(21, 22), reads={"a": None})]),
    "read of the future": ([WRITE], [reader("r", during=(1, 2), reads={"a": 1})]),
    "reads that go back": (
        [WRITE],
        [reader("r", during=(11, 12), reads={"a": 1}), reader("s", during=(13, 14), reads={"b": None})],
    ),
    "write skew": ([WRITE, Call("w", begun_ns=10, ended_ns=20, reads={"a": None}, writes={"c": 2})], []),
    "reordered writes": ([WRITE, Call("w", begun_ns=1, ended_ns=2, reads={}, writes={"d": 2})], []),
}


def test_concurrent_readers_may_see_either_state():
    sees_the_write = reader("r", during=(11, 14), reads={"a": 1, "b": 1})
    misses_the_write = reader("s", during=(13, 30), reads={"a": None})

    check([WRITE], [sees_the_write, misses_the_write])


@pytest.mark.parametrize("anomaly", ANOMALIES)
def test_an_anomaly_is_found(anomaly):
    writers, readers = ANOMALIES[anomaly]

    with pytest.raises(NotSerializable):
        check(writers, readers)
