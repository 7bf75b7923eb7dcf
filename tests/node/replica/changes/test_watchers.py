"""Which of the waiting watchers a write wakes, what the others cost it, and how their replies are paced.

A watcher follows the keys with some prefix in one table. `RecentChanges` holds the applied frames. Its `wait`
returns the index after which the watcher must resume reading, and its `turn` paces the replies. `Watchers` is
its index of those that wait.
"""

import asyncio
import cProfile
import random

import pytest

from neumann.format import command, frame
from neumann.node.replica.changes.recent_changes import RecentChanges
from neumann.node.replica.changes.watchers import Watcher, Watchers
from tests.sim.loop import SimLoop

FOREVER_S = 3600


def write(changes, table, key):
    """Apply a frame with one put, at the next index."""
    put = command.put(table, key, command.pack_value(1))
    changes.add(frame.encode(frame.Kind.DATA, changes.applied + 1, 1, 1, 0, [command.encode(put)]), ())


async def start_waiting(changes, prefixes):
    """Start one watcher of the table "t" for each prefix, and return their tasks once they wait."""
    tasks = [asyncio.create_task(changes.wait("t", prefix, 0, FOREVER_S)) for prefix in prefixes]
    await asyncio.sleep(0)
    return tasks


@pytest.mark.parametrize("seed", range(5))
async def test_equal_and_nested_prefixes_match_in_the_order_of_arrival(seed):
    rng = random.Random(seed)
    watchers = Watchers()
    present = []  # The model: the same watchers as a plain list, in the order of arrival.

    def random_word():
        return "".join(rng.choices("aé/", k=rng.randrange(5)))

    for _ in range(200):
        present.append(Watcher(rng.choice("tu"), random_word(), asyncio.Future()))
        watchers.add(present[-1])
        if rng.random() < 0.7:
            watchers.discard(present.pop(rng.randrange(len(present))))

        table, keys = rng.choice("tuv"), [random_word() for _ in range(rng.randint(1, 3))]
        expected = [
            candidate for candidate in present if any(key.startswith(candidate.prefix) for key in keys)
        ]
        assert watchers.matching(table, keys) == [
            candidate for candidate in expected if candidate.table == table
        ]

    # Discarding a watcher twice is harmless, and nothing is left behind.
    for watcher in present * 2:
        watchers.discard(watcher)
    assert not watchers
    assert not watchers._by_table


async def test_each_watcher_resumes_before_its_first_change():
    changes = RecentChanges(0, 1_000_000)
    cancelled, idle, *woken = await start_waiting(changes, ["a", "abc", "", "a", "a", "ab"])
    cancelled.cancel()

    # These writes get the indexes 1 to 5.
    for table, key in [("other", "ab"), ("t", "b"), ("t", "a"), ("t", "abd"), ("t", "ab")]:
        write(changes, table, key)

    # The prefix "" first matches at index 2, "a" at 3, and "ab" at 4.
    assert await asyncio.gather(*woken) == [1, 2, 2, 3]
    assert not idle.done()

    changes.close()
    assert await idle == 5


async def test_a_write_makes_no_call_for_an_idle_watcher():
    """Bug: each write visited every watcher."""

    async def calls_beside(watcher_count):
        """Count the function calls of a write that concerns none of that many watchers."""
        changes = RecentChanges(0, 1_000_000)
        tasks = await start_waiting(changes, [f"user{number}/" for number in range(watcher_count)])
        with cProfile.Profile() as profile:
            write(changes, "t", "nobody/1")
            await asyncio.sleep(0)
        changes.close()
        assert set(await asyncio.gather(*tasks)) == {1}
        return sum(entry.callcount for entry in profile.getstats())

    # The minimum leaves out the calls of a garbage collection, or of another thread.
    assert min([await calls_beside(300) for _ in range(3)]) < await calls_beside(1) + 100


def test_100_busy_watchers_get_about_200_replies_a_second_and_wait_half_a_second_at_most():
    """The manual states these limits."""
    changes = RecentChanges(0, 1_000_000)
    waits_s = []

    async def poll(loop):
        for _ in range(20):
            begun_s = loop.time()
            await changes.turn()
            waits_s.append(loop.time() - begun_s)
            await asyncio.sleep(0.001)  # the round trip to the client

    async def poll_together(loop):
        begun_s = loop.time()
        await asyncio.gather(*(poll(loop) for _ in range(100)))

        paced = len(waits_s) - waits_s.count(0)  # A burst is allowed after a quiet time.
        assert 170 < paced / (loop.time() - begun_s) < 250
        assert max(waits_s) < 0.501

    with SimLoop() as loop:
        loop.run(poll_together(loop))
