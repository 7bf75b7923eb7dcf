"""Short outages of the repository, for scenario.py. They affect the links of all instances."""

import asyncio
import contextlib
import math

from tests.campaigns.instances.writers import NOTICE_S

OUTAGE_S_MAX = 20.0


class Outages:
    """Begins at most one outage in each phase of an instance's life. It may last into the next phases."""

    def __init__(self, world, random):
        self._world = world
        self._random = random
        self._links = []
        self._phase = ""
        self._requests_left = math.inf
        """The next outage begins when this many further requests have been sent."""
        self._kind = ""
        self._ends_s = 0.0

    @property
    def left_s(self):
        """How long the current outage will still last, or 0."""
        return max(self._ends_s - self._world.loop.time(), 0.0)

    @property
    def has_just_ended(self):
        """Whether the running instance may not have noticed the end of the last outage yet."""
        return 0 < self._ends_s <= self._world.loop.time() < self._ends_s + NOTICE_S

    def connect(self, link):
        """Subject the link of a new instance to the outages, including the current one."""
        self._links.append(link)
        link.on_request = self._count_request
        if self.left_s:
            self._break(link)

    @contextlib.contextmanager
    def possible(self, phase, requests):
        """Let an outage begin in this block, at one of about so many requests, unless one is in progress."""
        if not self.left_s and self._random.random() < 0.6:
            self._phase = phase
            self._requests_left = int(requests * self._random.random() ** 3)  # Short phases get outages too.
        if self._requests_left == 0:
            self._begin()

        try:
            yield
        finally:
            self._requests_left = math.inf

    async def wait_for_end(self):
        await asyncio.sleep(self.left_s + 0.01)

    def _count_request(self, operation, key):
        self._requests_left -= 1
        if self._requests_left <= 0:
            self._begin(f"at {operation} {key}")

    def _begin(self, *details):
        seconds = self._random.choice((OUTAGE_S_MAX, self._random.uniform(0, OUTAGE_S_MAX)))
        self._requests_left = math.inf
        self._kind = self._random.choice(("fails", "hangs"))
        self._ends_s = self._world.loop.time() + seconds
        self._world.note(f"outage in a {self._phase}", f"{self._kind} for {seconds:.1f} s", *details)

        for link in self._links:
            self._break(link)

    def _break(self, link):
        if self._kind == "hangs":
            link.stall_for(self.left_s)
        else:
            link.fail_for(self.left_s)
