"""The checker of transactions, on the textbook anomalies."""

import pytest

from tests.campaigns.history.serial import Call, NotSerializable, check

pytestmark = pytest.mark.integration

WRITE = Call("write", 10, 20, {"c": None}, {"a": 1, "b": 1})
ANOMALIES = {
    "read skew": ([WRITE], [Call("r", 0, 30, {"a": None, "b": 1}, {})]),
    "stale read": ([WRITE], [Call("r", 21, 22, {"a": None}, {})]),
    "read of the future": ([WRITE], [Call("r", 1, 2, {"a": 1}, {})]),
    "reads that go back": ([WRITE], [Call("r", 11, 12, {"a": 1}, {}), Call("s", 13, 14, {"b": None}, {})]),
    "write skew": ([WRITE, Call("w", 10, 20, {"a": None}, {"c": 2})], []),
    "reordered writes": ([WRITE, Call("w", 1, 2, {}, {"d": 2})], []),
}


def test_concurrent_readers_may_see_either_state():
    check([WRITE], [Call("r", 11, 14, {"a": 1, "b": 1}, {}), Call("s", 13, 30, {"a": None}, {})])


@pytest.mark.parametrize("anomaly", ANOMALIES)
def test_an_anomaly_is_found(anomaly):
    with pytest.raises(NotSerializable):
        check(*ANOMALIES[anomaly])
