"""Which IP address a client dials when DNS is slow, fails or changes: the rules of client/rpc/host_name.py.

Each row is a sequence of steps (simulated_names.py) on a simulated clock. It begins with a new client, whose
names resolve immediately to address A, where our cluster listens.

- `dns(result, takes_s)` sets what lookups return: an address, UNKNOWN (no such name) or FAILS (a server
  error).
- `listen({address: cluster})` sets what runs at each address: OURS, OTHER, or a FROZEN node that never
  responds.
- `connects(address)` and `raises(error)` connect once, and assert the outcome.

WrongHistory means that the client has reached the other cluster. With the default timeout, a lookup is *late*
after 1 s, a brief wait for one is 0.25 s, and a frozen node costs 2 s.
"""

import pytest

from neumann.errors import Unavailable, WrongHistory
from tests.client.rpc.simulated_names import (
    FAILS,
    FROZEN,
    OTHER,
    OURS,
    UNKNOWN,
    A,
    B,
    Site,
    connects,
    dns,
    fork,
    has_running_lookups,
    is_cancelled,
    listen,
    raises,
    rotate,
    sleep,
)

FIVE_NAMES = "n1 n2 n3 n4 n5"
DNS_IS_SILENT = dns(FAILS, takes_s=10)  # glibc sends a query twice, and waits 5 s each time.
OTHER_AT_A = listen({A: OTHER, B: OURS})
OTHER_AT_B = listen({A: OURS, B: OTHER})


def row(title, *steps, names="db", timeout_s=10):
    """Return a test case, whose client has these space-separated host names."""
    return pytest.param(steps, names.split(), timeout_s, id=title)


SITUATIONS = [
    # Rule 1: each attempt to connect waits for a lookup. A late lookup continues beside a new one.
    row("the name moves", connects(A), dns(B), listen({A: OURS, B: OURS}), connects(B, within_s=0)),
    row("the name appears during the call", dns(UNKNOWN), dns(A, after_s=2), connects(A, within_s=2.1)),
    row(
        "lookups slow down, but end in time",
        connects(A),
        dns(B, takes_s=0.9),
        OTHER_AT_B,
        raises(WrongHistory),
    ),
    row("one name server is down", dns(A, takes_s=5), connects(A, within_s=5.3)),
    row(
        "one datagram is lost",
        dns(A, takes_s=5),
        dns(A, after_s=0.01),
        connects(A, within_s=0.5),
        timeout_s=3,
    ),
    row(
        "one datagram to a distant server is lost",
        dns(A, takes_s=5),
        dns(A, takes_s=0.3, after_s=0.01),
        connects(A, within_s=1.2),
        timeout_s=3,
    ),
    row("an outage ends after 5.5 s", DNS_IS_SILENT, dns(A, after_s=5.5), connects(A, within_s=6.6)),
    row(
        "hung lookups take few threads",
        dns(FAILS, takes_s=99),
        raises(Unavailable, overdue="db"),
        has_running_lookups(8),
        timeout_s=60,
    ),
    row("calls share a lookup", DNS_IS_SILENT, *[is_cancelled(after_s=0.05)] * 16, has_running_lookups(1)),
    row(
        "hung names do not hide the last one",
        dns(FAILS, takes_s=99, only="n1 n2 n3 n4"),
        connects(A, within_s=2.25),
        names=FIVE_NAMES,
    ),
    row(
        "a prompt name starts no other lookup",
        dns(A, takes_s=5, only="n2"),
        connects(A),
        has_running_lookups(0),
        names=FIVE_NAMES,
    ),
    row(
        "the waits for slow names do not add up",
        dns(A, takes_s=1.5),
        connects(A, within_s=2.6),
        names=FIVE_NAMES,
    ),
    row(
        "slow lookups leave time for a frozen node",
        dns(B, takes_s=5),
        dns(A, takes_s=5, only="n1"),
        listen({A: FROZEN, B: OURS}),
        connects(B, within_s=8),
        names=FIVE_NAMES,
    ),
    row(
        "a recovered name server is heard at once",
        dns(A, takes_s=5),
        connects(A),
        sleep(10),
        dns(B, takes_s=0.1),
        OTHER_AT_B,
        raises(WrongHistory),
    ),
    # Rule 2: the client dials the newest answer, even if that comes from an earlier lookup.
    row(
        "the name servers are silent for a day",
        connects(A),
        DNS_IS_SILENT,
        connects(A, within_s=1),
        *[sleep(12 * 3600), connects(A, within_s=0.25)] * 2,
    ),
    row("the name servers report failures", connects(A), dns(FAILS), *[connects(A, within_s=0)] * 3),
    row(
        "the error names a failure behind an old answer",
        connects(A),
        dns(FAILS),
        listen({}),
        raises(Unavailable, mentions="simulated failure"),
    ),
    row(
        "a failover meets an outage",
        dns(B, only="n5"),
        listen({B: OURS}),
        connects(B),
        DNS_IS_SILENT,
        connects(B, within_s=2.3),
        names=FIVE_NAMES,
    ),
    row(
        "a deleted name stays deleted in an outage",
        connects(A),
        dns(UNKNOWN),
        raises(Unavailable),
        dns(FAILS),
        raises(Unavailable),
    ),
    row(
        "an overtaken lookup does not undo a move",
        dns(A, takes_s=5),
        dns(B, after_s=0.5),
        listen({A: OURS, B: OURS}),
        connects(B),
        sleep(10),
        dns(FAILS),
        connects(B),
    ),
    row(
        "the former address drops packets",
        connects(A),
        dns(B, takes_s=5),
        listen({A: FROZEN, B: OURS}),
        connects(B),
    ),
    row(
        "the first of two addresses drops packets",
        dns(f"{A} {B}"),
        listen({A: FROZEN, B: OURS}),
        connects(B, within_s=1),
        connects(B, within_s=0),
    ),
    row("another cluster has the former address", connects(A), dns(B, takes_s=5), OTHER_AT_A, connects(B)),
    row(
        "a lookup from before a refusal confirms nothing",
        connects(A),
        dns(A, takes_s=5),
        connects(A),
        dns(B, takes_s=5),
        OTHER_AT_A,
        connects(B),
    ),
    row("a failure confirms nothing", connects(A), dns(FAILS), OTHER_AT_A, raises(Unavailable)),
    row(
        "a wrong name is confirmed, and then corrected",
        connects(A),
        dns(A, takes_s=5),
        OTHER_AT_A,
        raises(WrongHistory),
        dns(B, takes_s=5),
        connects(B),
    ),
    # Rule 3: a client that has never connected would accept any cluster, so it rarely reuses an answer.
    row(
        "a new client drops a prompt answer",
        listen({}),
        raises(Unavailable),
        dns(B, takes_s=5),
        OTHER_AT_A,
        connects(B),
    ),
    row(
        "a new client drops it in an outage too",
        listen({}),
        raises(Unavailable),
        dns(FAILS),
        OTHER_AT_A,
        raises(Unavailable),
    ),
    row(
        "a new client drops the prompt answer of a cancelled call",
        dns(A, takes_s=0.5),
        is_cancelled(after_s=0.1),
        sleep(1),
        dns(B, takes_s=5),
        OTHER_AT_A,
        connects(B),
    ),
    row(
        "a new client keeps the late answer of a cancelled call",
        dns(A, takes_s=5),
        is_cancelled(after_s=0.5),
        sleep(30),
        connects(A, within_s=0.25),
    ),
    row(
        "a new client drops a late answer after a minute",
        dns(A, takes_s=5),
        is_cancelled(after_s=0.5),
        sleep(60),
        dns(B, takes_s=5),
        OTHER_AT_A,
        connects(B),
    ),
    row("one of two distant name servers in rotation is down", rotate(5, 0.3), connects(A, within_s=2.5)),
    row(
        "each dial of a name meets the name server that is down",
        dns(B, only="n5"),
        listen({B: OURS}),
        rotate(5, 0.01),
        connects(B),
        names=FIVE_NAMES,
    ),
    # Rule 4: a forked child inherits only the lookups that ended in time.
    row(
        "a child follows a move",
        dns(A, takes_s=0.3),
        connects(A),
        dns(B, takes_s=0.3),
        OTHER_AT_B,
        fork,
        raises(WrongHistory),
    ),
    row(
        "a child follows a move while lookups are late",
        dns(A, takes_s=1.5),
        connects(A),
        sleep(5),
        dns(B, takes_s=1.5),
        OTHER_AT_B,
        fork,
        raises(WrongHistory),
    ),
    row("a child survives an outage", connects(A), DNS_IS_SILENT, connects(A), fork, connects(A, within_s=1)),
    row(
        "a child does not wait for its parent's lookup",
        DNS_IS_SILENT,
        is_cancelled(after_s=0.1),
        dns(A),
        fork,
        connects(A, within_s=0),
    ),
    row(
        "a child's waits do not add up",
        dns(FAILS, takes_s=99, only="n1 n2 n3 n4"),
        connects(A),
        fork,
        connects(A, within_s=2.25),
        names=FIVE_NAMES,
    ),
]


@pytest.mark.parametrize(("steps", "names", "timeout_s"), SITUATIONS)
def test_a_client_dials_the_right_address_in_time(monkeypatch, steps, names, timeout_s):
    with Site(monkeypatch, names, timeout_s) as site:
        for number, step in enumerate(steps, 1):
            print(f"step {number} at {site.time():.2f} s")
            site.run(step(site))
