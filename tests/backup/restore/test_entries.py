"""How a restore describes the log entries at its target."""

import msgpack

import neumann
from neumann.backup.restore.entries import describe_command
from neumann.format import command


async def test_an_update_is_described_by_its_row(tmp_path, monkeypatch):
    """Its entry is a batch, whose second operation is internal."""
    entries = []

    async def record(plain):
        entries.append(msgpack.unpackb(command.encode(plain), use_list=False))

    async with neumann.open(tmp_path) as db:
        await db.put("cities", "berlin", 1)
        monkeypatch.setattr(db.transport, "commit", record)
        await db.update("cities", "berlin", lambda count: count + 1)

    assert [describe_command(entry) for entry in entries] == ["put cities/berlin"]
