"""A unique index and a sorted one, built on transactions.

An index is complete only while every writer uses `save`. A plain put, an import or an expiry leaves stale
entries and adds none. So each entry is compared with its row before it counts.

python docs/examples/indexes.py DIRECTORY
"""

import asyncio
import sys
from dataclasses import dataclass

import neumann


@dataclass
class Player:
    email: str
    score: int


async def by_email(tx: neumann.Transaction, email: str) -> str | None:
    """The name of the player with this address."""
    entry = await tx.get("players_by_email", email)
    row = await tx.table("players", Player).get(entry.value) if entry else None
    return row.key if row and row.value.email == email else None


async def best(tx: neumann.Transaction, count: int) -> list[str]:
    """The names of the players with the highest scores."""
    names: list[str] = []
    async for entry in tx.scan("players_by_score", reverse=True):
        score, name = neumann.split_key(entry.key)
        row = await tx.table("players", Player).get(name)
        if row and row.value.score == score:
            names.append(name)
        if len(names) == count:
            break
    return names


async def save(db: neumann.Store, name: str, player: Player) -> bool:
    """False if another player has the address."""

    async def write(tx: neumann.Transaction) -> bool:
        if await by_email(tx, player.email) not in (None, name):
            return False
        players = tx.table("players", Player)
        if old := await players.get(name):
            tx.delete("players_by_score", neumann.key(old.value.score, name))
            if await by_email(tx, old.value.email) == name:
                tx.delete("players_by_email", old.value.email)
        players.put(name, player)
        tx.put("players_by_email", player.email, name)
        tx.put("players_by_score", neumann.key(player.score, name), None)
        return True

    return await db.transact(write)


async def main(directory: str) -> None:
    async with neumann.open(directory) as db:
        rivals = (save(db, f"rival{n}", Player("rival@example.com", -1)) for n in range(5))
        print("owners of one address:", sum(await asyncio.gather(*rivals)))
        for name, score in (("ann", 200), ("bob", 10), ("eve", 99), ("ann", 9)):
            await save(db, name, Player(f"{name}@example.com", score))
        await db.delete("players", "eve")  # leaves two stale entries
        print("address is free again:", await save(db, "zoe", Player("eve@example.com", 0)))
        print(await db.transact(lambda tx: best(tx, 3)))


asyncio.run(main(sys.argv[1]))
