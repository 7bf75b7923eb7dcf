"""wal-receive: writes the log into an archive as it commits."""

from __future__ import annotations

import asyncio
import contextlib
import signal

import click

from neumann.archive.receive import Closer, ReceiverLag, receive
from neumann.backends.base import Backend
from neumann.cli import output
from neumann.cli.call import Call, key_option, verb
from neumann.cli.directories import place_name, places
from neumann.env.clock import RealClock
from neumann.env.lane import RealLane
from neumann.env.net import RealNet
from neumann.errors import Unavailable

_CLOSE_DELAY_S = 5.0
_SECOND_NS = 1_000_000_000


@verb("wal-receive")
@click.argument("dest", metavar="DEST")
@click.option(
    "--status-interval",
    type=click.FloatRange(0),
    default=10.0,
    metavar="S",
    help="Seconds between lines on the lag. 0: only at the end.",
)
@click.option("--once", is_flag=True, help="Write what is committed now, then exit. For a timer.")
@key_option
def wal_receive(call: Call, dest: str, status_interval: float, once: bool) -> None:
    """Write the log to DEST as it commits, until it is interrupted.

    If all nodes are lost, writes of less than a second are lost with them.

    DEST is a directory, HOST:PATH (ssh) or s3://BUCKET/PREFIX. The part that is not sealed yet is in .part
    files, which wal-list and wal-replay can read. You may kill this command at any moment and run it again,
    and run it beside archive_command. Exits 4 if the nodes have dropped log that it has not written yet.
    """
    cluster = call.node.get("/admin/status").body
    leader = cluster.get("leader")
    members = sorted(cluster.get("members", ()), key=lambda member: member["node_id"] != leader)
    addresses = [member["address"] for member in members]
    if not addresses:
        raise Unavailable("that node knows no members", remedy="ask another with --admin")
    with places() as files:
        target = closing = files.archive(place_name(dest), call.key_file)
        target.probe(repair=True)
        if call.key_file:
            target.make_directory()
        status = _Status(call, round(status_interval * _SECOND_NS))
        asyncio.run(_receive(call, addresses, target, closing, status, once))
        status.show()


class _Status:
    """Prints the lag from time to time."""

    def __init__(self, call: Call, interval_ns: int) -> None:
        self._call = call
        self._interval_ns = interval_ns
        self._clock = RealClock()
        self._shown_ns = self._clock.monotonic_ns()
        self._lag: ReceiverLag | None = None

    def update(self, lag: ReceiverLag) -> None:
        """Take the newest lag; print it if the interval is over."""
        self._lag = lag
        if self._interval_ns and self._clock.monotonic_ns() - self._shown_ns >= self._interval_ns:
            self.show()

    def show(self) -> None:
        """Print a line, if anything was received."""
        self._shown_ns = self._clock.monotonic_ns()
        lag = self._lag
        if lag is not None:
            self._call.show(
                lag._asdict(),
                lambda: (
                    f"received through {lag.last_index:,}, {lag.entries:,} entries "
                    f"({lag.seconds:.2f} s) behind, {output.size(lag.part_bytes)} in the part"
                ),
            )


async def _receive(
    call: Call,
    addresses: list[str],
    target: Backend,
    closing: Backend,
    status: _Status,
    once: bool,
) -> None:
    """`closing` is the same place as `target`, for another thread."""
    net = RealNet(call.tls, call.token)
    lane = RealLane("close")
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task is not None
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, task.cancel)
    try:
        with contextlib.suppress(asyncio.CancelledError):
            closer = Closer(closing, lane, 0.0 if once else _CLOSE_DELAY_S)
            await receive(net.call, addresses, target, status.update, closer=closer, once=once)
    finally:
        await net.close()
