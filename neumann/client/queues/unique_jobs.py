"""`put(unique=...)`: an expiring row remembers which job has used a key."""

from __future__ import annotations

from contextlib import suppress

from neumann.client import arguments, reads
from neumann.client.rows import Put, batch_of
from neumann.client.transport import Transport
from neumann.errors import BadInput, ConditionFailed
from neumann.format.command import EXPIRES_S_MAX, check_expiry
from neumann.format.job_rows import UNIQUE, DueKey
from neumann.format.tuple_keys import key


async def put_unique(transport: Transport, job: Put, unique: str, unique_s: float) -> str:
    """Write the row of a job unless the key is in use. Return the id of the job that has the key."""
    unique = arguments.text("unique", unique)
    if not unique:
        raise BadInput("unique must not be empty", remedy="pass None for a job without a key")
    if arguments.seconds("unique_s", unique_s) > EXPIRES_S_MAX:
        raise BadInput(f"unique_s must be at most {EXPIRES_S_MAX}, not {unique_s:g}")
    due = DueKey.parse(job.key)
    name = key(due.queue, unique)
    batch = batch_of([Put(UNIQUE, name, due.job_id, if_absent=True, expires_in=unique_s), job])
    lifetime = transport.lifetime()
    check_expiry(await transport.feature_level())
    # The read comes first, because even a refused batch is written to the log, with the job's value.
    while (used := await reads.get(transport, UNIQUE, name)) is None:
        lifetime.check()
        with suppress(ConditionFailed):  # Another client was faster.
            await transport.commit(batch)
            return due.job_id
    return str(used.value)
