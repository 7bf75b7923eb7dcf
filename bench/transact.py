"""Transfers a second between two of 1,000 accounts by one worker: `transact` beside etcd's STM in Go.

The clusters are those of cluster_loads.py, and harness/workers.py runs the workers. neumann's load comes from
Python, which favors etcd, because the load shares the cores with the nodes.
"""

import random

import neumann
from bench.harness.measured import Measured
from bench.harness.stage import Stage
from bench.harness.workers import KEYS, with_workers


def measure(stage: Stage) -> Measured:
    return with_workers(stage, "transact", 1, "transfer", transfer)


async def transfer(db: neumann.Store) -> None:
    """Two reads, one after the other, and two writes. An absent account has 0."""
    accounts = random.sample(range(KEYS), 2)

    async def move(tx: neumann.Transaction) -> None:
        for account, amount in zip(map(str, accounts), (-1, 1), strict=True):
            row = await tx.get("accounts", account)
            tx.put("accounts", account, (row.value if row else 0) + amount)

    await db.transact(move)
