"""wal-push: copies one segment to an archive, as an archive_command. It needs no server.

It runs once for each segment. The copy takes a fiftieth of the time in which Python starts, so this file
imports as little as it can.
"""

from __future__ import annotations

import click

from neumann.archive.push import check_may_begin, push
from neumann.cli import settings
from neumann.cli.call import Call, verb
from neumann.cli.directories import place_name, places


@verb("wal-push")
@click.argument("path", metavar="PATH")
@click.argument("dest", metavar="DEST")
@click.option("--create", is_flag=True, help="Allow that an archive begins in DEST with this history file.")
@click.option("--begin", is_flag=True, help="Make DEST if it is missing and this cluster's first archive.")
def wal_push(call: Call, path: str, dest: str, create: bool, begin: bool) -> None:
    """Archive a segment or history file in DEST. Exits 0 when it is there, complete and durable.

    Use it as archive_command = "neumann-admin wal-push %p DEST". DEST is a directory, HOST:PATH (ssh) or
    s3://BUCKET/PREFIX. If DEST has the same bytes already, that is success. The part that a killed copy has
    left is replaced. Other bytes under the name, and the archive of another cluster, are refused.
    """
    path, dest = settings.absolute(path), place_name(dest)
    with places() as files:
        target = files.backend(dest)
        if (begin or create) and target.capabilities.directories and not target.exists(""):
            check_may_begin(files.disk, path, dest, create=create)
            target.make_directory()
        target.probe()
        pushed = push(files.disk, path, target, create=create)
    body = {"name": pushed.name, "bytes": pushed.bytes, "did": pushed.did}
    call.show(body, lambda: f"{pushed.name}  {pushed.bytes:,} bytes  {pushed.did}")
