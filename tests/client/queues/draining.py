"""Takes all jobs of a queue."""

from __future__ import annotations


async def drain(queue):
    values = []
    while True:
        try:
            async with queue.take(wait_s=0) as job:
                values.append(job.value)
        except TimeoutError:
            return values
