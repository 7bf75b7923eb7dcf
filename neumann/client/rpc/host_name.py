"""What a client knows about a host name. All of its threads and event loops share that.

Each dial looks the name up again, because the node may have moved. But a lookup can take longer than a dial
may. It then continues, and serves the later dials. Until it is done, they use the previous answer.

Before its first response, a client would accept any cluster that has taken over an address. So it uses a
previous answer only if that lookup took longer than a dial waits.
"""

from __future__ import annotations

from neumann.env.identity import process_id
from neumann.env.lookup import Lookup

_PROMPT_S = 0.25
"""A working name server responds within this time. After it, a dial may use the previous answer."""
_UNCHECKED_AGE_MAX_S = 60.0
"""How long an answer serves a client that could not tell its cluster from another one at that address."""


class HostName:
    """The IP addresses of one name, and how their dials have ended. One lookup runs at a time."""

    def __init__(self, host: str) -> None:
        self.host = host
        self._newest: Lookup | None = None
        self._wait_s = 0.0  # How long the dial that started the newest lookup could wait for it.
        self._previous: Lookup | None = None
        self._has_missed_dial = False
        self._timed_out: list[str] = []  # The most recent one is last.
        self._refused_ns: dict[str, int] = {}

    @property
    def is_overdue(self) -> bool:
        """Whether the lookup was still running at the last dial, or is slow now."""
        lookup = self._newest
        is_slow = lookup is not None and not lookup.is_done and lookup.age_s > _PROMPT_S
        return is_slow or self._has_missed_dial

    def start_first_lookup(self, wait_s: float) -> None:
        if self._newest is None:
            self._start_lookup(wait_s)

    def _start_lookup(self, wait_s: float) -> Lookup:
        self._wait_s = wait_s
        lookup = self._newest = Lookup(self.host)
        return lookup

    async def resolve(self, wait_s: float, *, knows_cluster: bool) -> Lookup:
        """Return a new lookup. If that takes longer than `wait_s`, return the previous one, if any."""
        lookup = self._newest
        if lookup is not None and lookup.is_done:
            self._previous = lookup if knows_cluster or lookup.duration_s > self._wait_s else None
            lookup = None
        if lookup is None or lookup.process != process_id():  # A forked child does not inherit the thread.
            lookup = self._start_lookup(wait_s)
        previous = self._previous
        if previous is not None and previous.age_s > _UNCHECKED_AGE_MAX_S and not knows_cluster:
            previous = None
        if previous is not None and previous.ips:
            wait_s = min(wait_s, _PROMPT_S)
        await lookup.wait(wait_s)
        self._has_missed_dial = not lookup.is_done
        return lookup if lookup.is_done or previous is None else previous

    def in_dial_order(self, ips: list[str]) -> list[str]:
        """The addresses that have timed out come last."""
        timed_out = self._timed_out = [ip for ip in self._timed_out if ip in ips]
        return [ip for ip in ips if ip not in timed_out] + timed_out

    def has_timed_out(self, ip: str) -> bool:
        return ip in self._timed_out

    def note_timeout(self, ip: str) -> None:
        self._timed_out = [*(other for other in self._timed_out if other != ip), ip]

    def note_success(self, ip: str) -> None:
        self._timed_out = [other for other in self._timed_out if other != ip]
        self.forget_refusals()

    def forget_refusals(self) -> None:
        self._refused_ns.clear()

    def note_refusal(self, ip: str, dial_ns: int) -> int:
        """Return the start of the first dial that this address has refused since `forget_refusals`."""
        return self._refused_ns.setdefault(ip, dial_ns)
