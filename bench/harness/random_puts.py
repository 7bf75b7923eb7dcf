"""`python -m bench.harness.random_puts SIDE DIRECTORY PUTS`: random puts in a process of their own, and their
cost.

SIDE is `ours`, an embedded node that syncs each batch of queued writes, or a name in peers.KINDS, whose log
is not synced. The bytes are those that the process and its helpers passed to the block layer, as Linux counts
them in /proc/<pid>/io.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import sys
import time
from pathlib import Path

from bench.harness import filled, peers, usage
from bench.harness.stage import OURS
from neumann.embedded.in_process import EmbeddedStore
from neumann.format import command

_IN_FLIGHT = 512
_CACHE_BYTES = 64 * 1024 * 1024


def main() -> None:
    side, directory, puts = sys.argv[1], Path(sys.argv[2]), int(sys.argv[3])
    begin = time.perf_counter()
    written = asyncio.run(_ours(directory, puts)) if side == OURS else _theirs(side, directory, puts)
    user_bytes = puts * (len(filled.key(0)) + filled.VALUE_BYTES)
    seconds = time.perf_counter() - begin
    print(json.dumps({"write_amplification": written / user_bytes, "puts_per_s": puts / seconds}))


async def _ours(directory: Path, puts: int) -> int:
    rng = random.Random(1)
    async with EmbeddedStore(str(directory)) as store:
        left = iter(range(puts))

        async def write() -> None:
            for _ in left:
                number = rng.randrange(puts // 2)
                await store.write(command.encode_put(filled.TABLE, filled.key(number), filled.value(rng)))

        await asyncio.gather(*(write() for _ in range(_IN_FLIGHT)))
        replica = store.node.replica
        while replica is not None and replica.snapshots.checkpointer.is_busy:
            await asyncio.sleep(0.1)
        return usage.written_bytes()


def _theirs(side: str, directory: Path, puts: int) -> int:
    rng = random.Random(1)
    store = peers.KINDS[side](directory, _CACHE_BYTES)
    store.put_all((filled.key(rng.randrange(puts // 2)).encode(), filled.value(rng)) for _ in range(puts))
    store.close()
    os.sync()
    return usage.written_bytes()


if __name__ == "__main__":
    main()
