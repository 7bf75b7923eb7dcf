"""The HTTP server of a node, and its routes /admin, /health, /metrics and /openapi.json.

Any node accepts any request and forwards what only the leader can do. `serve` begins to listen, and
`AdminServer.close` ends it. The caller starts and stops the node itself.
"""

from __future__ import annotations

import errno
from functools import partial
from typing import Any

from aiohttp import web

from neumann.config import Config
from neumann.env.listen import Listener
from neumann.env.programs import Programs
from neumann.errors import ConfigError, InUse, OutcomeUnknown, Unavailable
from neumann.format.times import NS_PER_S, time_text
from neumann.node.inputs import Flag, Inputs, Seconds, Text, timeout
from neumann.node.node import Node
from neumann.replica.answers import End, end_all
from neumann.server import connections, openapi
from neumann.server.backups import BackupRoutes, Backups
from neumann.server.connections import Connections
from neumann.server.dispatch import Dispatch
from neumann.server.general import General
from neumann.server.http import Answer, HttpCounters, answer, within
from neumann.server.kv import KvRoutes
from neumann.server.members import MemberRoutes
from neumann.server.metrics import metrics_text
from neumann.server.page import PageRoutes
from neumann.server.query import QueryRoutes
from neumann.server.quick import QuickServer
from neumann.server.reload import Reload
from neumann.server.request import Request
from neumann.server.routes import PLAIN, Routes, route, routes_of
from neumann.server.snapshots import SnapshotRoutes

_BEGIN_S = 0.05  # long enough to propose a snapshot, which then goes on by itself
_TIMEOUT, _LONG_TIMEOUT = timeout(), timeout(60.0)
_WAIT = Flag("wait", default=True)
_PAUSE = Seconds("max_s", default=600.0, most=7 * 86_400.0)


class AdminRoutes:
    """The handlers of /admin, /health, /metrics and /openapi.json."""

    def __init__(self, node: Node, counters: HttpCounters, reload: Reload) -> None:
        self._node = node
        self._reload = reload
        self._counters = counters
        self._document = openapi.document(routes_of(*HANDLERS))

    async def close(self) -> None:
        """End the thread that reads the configuration."""
        await self._reload.close()

    @route("GET", "/health", "anybody")
    async def get_health(self, request: Request, inputs: Inputs) -> Answer:
        """200 if this node serves requests; otherwise 503, with the reason and the remedy."""
        serves, reason, remedy = self._node.serving()
        if serves:
            return answer({"serving": True})
        body = {"serving": False, "error": reason, "code": "unavailable", "remedy": remedy}
        return answer(body, status=503, headers={"Retry-After": "1"})

    @route("GET", "/health/live", "anybody")
    async def get_live(self, request: Request, inputs: Inputs) -> Answer:
        """200 while the process runs and its event loop turns."""
        return answer({"live": True})

    @route("GET", "/metrics", "metrics", answers=PLAIN)
    async def get_metrics(self, request: Request, inputs: Inputs) -> Answer:
        """All metrics, in the text format of Prometheus."""
        text = metrics_text(self._node.gauges() | self._reload.access.gauges(), self._counters)
        return Answer(text, "text/plain; version=0.0.4; charset=utf-8")

    @route("GET", "/openapi.json", "metrics")
    async def get_openapi(self, request: Request, inputs: Inputs) -> Answer:
        """All routes as an OpenAPI document."""
        return Answer(self._document)

    @route("GET", "/admin/cluster", "metrics")
    async def get_cluster(self, request: Request, inputs: Inputs) -> Answer:
        """The answer of neumann-admin cluster-info."""
        return answer(await self._node.cluster_info())

    @route("GET", "/admin/status", "metrics")
    async def get_status(self, request: Request, inputs: Inputs) -> Answer:
        """The answer of neumann-admin cluster-status."""
        expires_s = self._reload.access.loaded.certificates.expires_s
        expires = time_text(expires_s * NS_PER_S, 0) if expires_s else None
        return answer(await self._node.status() | {"certificate_expires": expires})

    @route("GET", "/admin/stats", "read")
    async def get_stats(self, request: Request, inputs: Inputs) -> Answer:
        """The answer of neumann-admin stats. The numbers are exact, which costs a scan of the keys."""
        return answer(await self._node.stats())

    @route("GET", "/admin/archive", "metrics")
    async def get_archive(self, request: Request, inputs: Inputs) -> Answer:
        """Lag, last error and last file of the archive."""
        return answer(await self._part_of_status("archive"))

    async def _part_of_status(self, part: str) -> Any:
        """One key of the status. Unavailable if this node is no member yet: its status is only the reason."""
        status = await self._node.status()
        if part not in status:
            raise Unavailable(
                f"this node does not serve: {status['reason']}", remedy=status.get("remedy", "")
            )
        return status[part]

    @route("GET", "/admin/verify", "metrics")
    async def get_verify(self, request: Request, inputs: Inputs) -> Answer:
        """Progress and findings of this node's scrub."""
        return answer(self._node.scrub())

    @route("POST", "/admin/verify", "operate", query=[_TIMEOUT], body=[_TIMEOUT], statuses=[202])
    async def post_verify(self, request: Request, inputs: Inputs) -> Answer:
        """Begin a scrub of this node, unless one is running; `begun` is its start. GET reports the
        progress."""
        return answer(self._node.scrub(begin=True), status=202)

    @route(
        "POST",
        "/admin/snapshot",
        "backup",
        query=[_WAIT, _LONG_TIMEOUT],
        body=[_LONG_TIMEOUT],
        statuses=[200, 202],
    )
    async def post_snapshot(self, request: Request, inputs: Inputs) -> Answer:
        """Make and publish a snapshot; with ?wait=false only begin it (202)."""
        if inputs["wait"]:
            return answer(await self._node.snapshot(inputs["timeout_s"]))
        try:
            return answer(await self._node.snapshot(_BEGIN_S), status=202)
        except OutcomeUnknown as begun:
            if "id" not in begun.detail:
                raise
            return answer({"id": begun.detail["id"], "see": "/admin/snapshots"}, status=202)

    @route("POST", "/admin/writes/pause", "backup", query=[_TIMEOUT], body=[_PAUSE, Text("reason"), _TIMEOUT])
    async def post_pause(self, request: Request, inputs: Inputs) -> Answer:
        """Pause writes on the whole cluster for at most `max_s`."""
        paused = await self._node.pause_writes(inputs["max_s"], inputs["reason"], inputs["timeout_s"])
        return answer(paused)

    @route("POST", "/admin/writes/resume", "backup", query=[_TIMEOUT], body=[_TIMEOUT])
    async def post_resume(self, request: Request, inputs: Inputs) -> Answer:
        """End the pause; 409 if it has ended before."""
        return answer(await self._node.resume_writes(inputs["timeout_s"]))

    @route("GET", "/admin/restore-points", "metrics")
    async def get_restore_points(self, request: Request, inputs: Inputs) -> Answer:
        """The restore points that are still in this node's log; wal-list shows those of the archive."""
        return answer(await self._node.restore_points())

    @route(
        "POST",
        "/admin/restore-points",
        "backup",
        query=[_WAIT, _LONG_TIMEOUT],
        body=[Text("name", needed=True), _LONG_TIMEOUT],
    )
    async def post_restore_point(self, request: Request, inputs: Inputs) -> Answer:
        """Create a restore point and wait until it is archived; with ?wait=false only create it."""
        name, timeout_s = inputs["name"], inputs["timeout_s"]
        return answer(await self._node.restore_point(name, timeout_s, wait=inputs["wait"]))

    @route("POST", "/admin/archive/flush", "backup", query=[_LONG_TIMEOUT], body=[_LONG_TIMEOUT])
    async def post_flush(self, request: Request, inputs: Inputs) -> Answer:
        """Seal the open segment, and wait until the log up to now is archived."""
        return answer(await self._node.archive_flush(inputs["timeout_s"]))

    @route(
        "POST", "/admin/archive/check", "backup", query=[Flag("begin"), _LONG_TIMEOUT], body=[_LONG_TIMEOUT]
    )
    async def post_archive_check(self, request: Request, inputs: Inputs) -> Answer:
        """Create a restore point and wait until it is archived; ?begin=true first lets a restored cluster
        archive."""
        return answer(await self._node.archive_check(inputs["timeout_s"], begin=inputs["begin"]))

    @route("POST", "/admin/archive/stop", "operate", query=[_TIMEOUT], body=[Text("reason"), _TIMEOUT])
    async def post_archive_stop(self, request: Request, inputs: Inputs) -> Answer:
        """Stop archiving; the log records the reason."""
        return answer(await self._node.archive_stop(inputs["reason"], inputs["timeout_s"]))

    @route("POST", "/admin/reload", "operate", query=[_TIMEOUT], body=[_TIMEOUT])
    async def post_reload(self, request: Request, inputs: Inputs) -> Answer:
        """Read the configuration again; the answer lists what has changed and what needs a restart."""
        return answer(await within(inputs["timeout_s"], self._reload.run()))


HANDLERS = (KvRoutes, QueryRoutes, AdminRoutes, BackupRoutes, SnapshotRoutes, MemberRoutes, PageRoutes)
"""The classes of handlers; together they are everything that is served."""
_CLOSE_S = 2.0


class AdminServer:
    """A listening server."""

    def __init__(self, routes: Routes, connections: Connections, listening: Listener, *ends: End) -> None:
        self.routes = routes
        self.connections = connections
        self._listening = listening
        self._ends = ends

    async def close(self) -> None:
        """Stop listening. Requests in progress get two seconds to end."""
        self._listening.close()
        await end_all(*self._ends)


async def serve(
    node: Node, config: Config, reload: Reload | None = None, programs: Programs | None = None
) -> AdminServer:
    """Listen on `node.admin_listen`. `programs` run with the configuration of this process. InUse if the port
    is taken, ConfigError for a bad token file."""
    counters = HttpCounters()
    reload = reload or Reload(node, config)
    query, snapshots = QueryRoutes(node), SnapshotRoutes(node)
    admin = AdminRoutes(node, counters, reload)
    backups = BackupRoutes(Backups(node, programs or Programs()))
    owners = (KvRoutes(node), query, admin, backups, snapshots, MemberRoutes(node), PageRoutes())
    assert tuple(map(type, owners)) == HANDLERS, "what is served is what is documented"
    routes, limits = Routes(*owners), Connections(config.limits.connections_max)
    dispatch = Dispatch(node, reload.access, routes, counters, limits)
    general = web.Server(General(dispatch).handle, access_log=None, keepalive_timeout=connections.IDLE_S)
    runner = web.ServerRunner(general, shutdown_timeout=_CLOSE_S)
    await runner.setup()
    quick = QuickServer(dispatch, limits, general)
    listener = Listener(quick.accept, reload.access.tls, config.limits.connections_max)
    ends = (
        partial(quick.close, _CLOSE_S),
        runner.cleanup,
        query.close,
        admin.close,
        backups.close,
        snapshots.close,
    )
    server = AdminServer(routes, limits, listener, *ends)
    try:
        await listener.open(config.node.admin_listen)
    except OSError as error:
        await server.close()
        if error.errno == errno.EADDRINUSE:
            raise InUse(
                f"{config.node.admin_listen} is in use by another process",
                remedy="stop it, or choose another node.admin_listen",
            ) from error
        raise ConfigError(f"can't listen on {config.node.admin_listen}: {error.strerror}") from error
    return server
