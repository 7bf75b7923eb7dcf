"""The peer to measure against: three etcd processes on loopback, as Debian ships them, with defaults.

`Etcd` is the counterpart of `Neumann` in neumann.py. A `with` block waits until the cluster is healthy, and
kills it at its end. The members are numbered from 0. Their state is read through etcd's JSON gateway.
"""

import http.client
import json
import signal
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from bench.harness.load import Load, require, require_etcd_client
from bench.harness.side import Server
from bench.harness.stage import Stage
from tests.support.ports import free_ports
from tests.support.process import Process

_READY_TIMEOUT_S = 30.0


class Etcd(Server):
    """A cluster of `size` members, with its data below `root`.

    `settings` are flags that replace etcd's defaults.

    Raises Missing if etcd or its Go client is not installed.
    """

    name = "etcd"

    def __init__(
        self, stage: Stage, root: Path, settings: Mapping[str, str] | None = None, size: int = 3
    ) -> None:
        require_etcd_client()
        binary = require("etcd", "etcd-server")

        ports = free_ports(2 * size)
        self.client_ports = ports[:size]
        peer_ports = ports[size:]
        peer_urls = [f"http://{self._advertised(port)}" for port in peer_ports]
        members = ",".join(f"e{number}={url}" for number, url in enumerate(peer_urls))

        self.processes: list[Process] = []
        self._commands: list[tuple[list[str | Path], Path]] = []  # with each member's log file
        for number, port in enumerate(self.client_ports):
            directory = root / f"e{number}"
            directory.mkdir(parents=True)
            client_url = f"http://127.0.0.1:{port}"
            flags = {
                "name": f"e{number}",
                "data-dir": str(directory / "data"),
                "listen-client-urls": client_url,
                "advertise-client-urls": client_url,
                "listen-peer-urls": f"http://127.0.0.1:{peer_ports[number]}",
                "initial-advertise-peer-urls": peer_urls[number],
                "initial-cluster": members,
                "log-level": "error",
                **(settings or {}),
            }
            arguments = [word for name, value in flags.items() for word in (f"--{name}", value)]
            self._commands.append(([binary, *arguments], directory / "log"))
            self.processes.append(Process(f"e{number}", *self._commands[number]))

    def _advertised(self, port: int) -> str:
        """Return the address at which the other members reach this port. A subclass can put a relay there."""
        return f"127.0.0.1:{port}"

    def __enter__(self) -> Self:
        try:
            self._wait_healthy()
        except BaseException:
            self._stop()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop()

    def _wait_healthy(self) -> None:
        for process, port in zip(self.processes, self.client_ports, strict=True):
            process.wait_until(partial(_is_healthy, port), _READY_TIMEOUT_S, "healthy")

    def _stop(self) -> None:
        # Its clean stop takes seconds, and its data are deleted anyway.
        for process in self.processes:
            process.kill()

    def target(self, load: Load) -> tuple[str, str]:
        """Return the load generator's driver and endpoints: all members for HTTP, or else the leader."""
        if load.http:
            return "etcd-http", ",".join(f"127.0.0.1:{port}" for port in self.client_ports)
        return "etcd", f"127.0.0.1:{self.client_ports[self.leader_number()]}"

    def leader_number(self) -> int:
        """Wait until all members are healthy and one leads, and return its number."""
        self._wait_healthy()
        deadline = time.monotonic() + _READY_TIMEOUT_S
        while time.monotonic() < deadline:
            for number, port in enumerate(self.client_ports):
                status = _request(port, "POST", "/v3/maintenance/status", {})
                own_id = status.get("header", {}).get("member_id")
                if status.get("leader", "0") == own_id:
                    return number
            time.sleep(0.1)
        raise TimeoutError("etcd has no leader")

    def kill(self, number: int) -> None:
        """Send SIGKILL to a member, without waiting for its process to end."""
        self.processes[number].send(signal.SIGKILL)

    def start(self, number: int) -> None:
        """Start a member that was killed."""
        self.processes[number].kill()
        self.processes[number] = Process(f"e{number}", *self._commands[number])

    def cpu_seconds(self) -> float:
        return sum(process.cpu_seconds() for process in self.processes)


def _is_healthy(port: int) -> bool:
    try:
        return bool(_request(port, "GET", "/health").get("health") == "true")
    except OSError:
        return False


def _request(port: int, method: str, path: str, body: object = None) -> dict[str, Any]:
    """Send a request to a member's JSON gateway, and return the decoded response."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
    try:
        connection.request(method, path, None if body is None else json.dumps(body))
        response = json.loads(connection.getresponse().read())
    finally:
        connection.close()
    assert isinstance(response, dict)
    return response
