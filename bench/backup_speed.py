"""Seconds for a first backup of 500,000 rows and for the next one, beside etcd's snapshot save.

Each side is one server with default settings, and has the same number of rows with 100-byte values. The time
is that of the whole command, which writes to a local directory: `neumann-admin backup --repo`, or
`etcdctl snapshot save`. With --against, that release's server and command replace etcd.

The two do different work. etcd streams and hashes its one file each time. neumann copies only the table files
that the repository lacks, verifies them on the way and reads them back, and the server counts every row.

The name of a figure is BACKUP_TRAFFIC_LINK_s:
    BACKUP   `first` goes into an empty repository, and `next` follows it after 1 % of the rows have changed.
    TRAFFIC  `idle`, or `light` for one client that puts 50 rows a second over HTTP during the backup.
    LINK     `loopback`, or `20ms` for a relay between the command and the server. It adds that round trip to
             the bytes and to each new connection, and has neither slow start nor a limit of bandwidth.

The sides take turns in each case, and each waits until the servers are idle. Every backup of neumann must
report all rows, and the last one must pass `verify`. An earlier release is slow through the relay, so with
--against only the first round uses the relay. With --quick there are 20,000 rows.

Each figure has a ratio, BACKUP_TRAFFIC_LINK_ratio. It is the peer's time over neumann's, so above 1 neumann
is faster. The benchmark `backup` measures what a backup costs a busy cluster.
"""

import http.client
import itertools
import json
import random
import shutil
import socket
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext
from pathlib import Path
from typing import NamedTuple, Protocol

import neumann
import neumann.sync
from bench.harness import baseline, filled
from bench.harness import load as generator
from bench.harness.etcd import Etcd
from bench.harness.load import Load, LoadFailed, Missing, require
from bench.harness.measured import Measured, Round, print_round, progress
from bench.harness.stage import OURS, THEIRS, Stage
from tests.support.cluster import Cluster, must
from tests.support.relay import Direction, Relay
from tests.support.releases import Release, copy_this

_ROWS, _ROWS_QUICK = 500_000, 20_000
_CHANGED_SHARE = 0.01
_BATCH_ROWS = 1000
_LIGHT_PUTS_PER_S = 50
_ROUND_TRIP_S = 0.02
_IDLE_S = 0.3
"""The servers are idle if they use less than a twentieth of a core for this long."""

_BACKUPS = {"first": "a first backup", "next": "the next backup"}
_TRAFFIC = {"idle": "idle", "light": f"beside {_LIGHT_PUTS_PER_S} puts a second"}
_LINKS = {"loopback": "on loopback", "20ms": "at 20 ms"}


class Request(NamedTuple):
    """The arguments of `HTTPConnection.request`."""

    method: str
    path: str
    body: str


class Server(Protocol):
    """One side: a running server that has the rows.

    Attributes:
        port: Its port for backups and for HTTP.
        light_put: The request of the light traffic.
    """

    port: int
    light_put: Request

    def change(self, count: int, seed: int) -> None:
        """Give that many rows new values."""

    def forget_backups(self) -> None:
        """Delete what `back_up` has written."""

    def back_up(self, port: int) -> None:
        """Run the command that takes a backup through this port."""

    def cpu_seconds(self) -> float:
        """Return the CPU time that the server has used."""


def measure(stage: Stage) -> Measured:
    """Start and fill the servers, and time every case in each round."""
    rows = _ROWS_QUICK if stage.quick else _ROWS
    root = stage.root / "backup_speed"
    peer = stage.against or Etcd.name

    rounds: list[Round] = []
    with ExitStack() as running:
        servers = _start_servers(running, stage, root, rows)
        for number in range(1, stage.rounds + 1):
            links = ["loopback"] if stage.against and number > 1 else list(_LINKS)
            rounds.append(_measure_round(servers, links, rows, number))
            print_round("backup_speed", number, stage.rounds, rounds[-1])

        if isinstance(ours := servers.get(OURS), NeumannServer):
            ours.verify()
    shutil.rmtree(root)

    meanings = {
        f"{backup}_{traffic}_{link}_ratio": (
            f"as fast as {peer}: {_BACKUPS[backup]}, {_TRAFFIC[traffic]}, {_LINKS[link]}"
        )
        for backup, traffic, link in itertools.product(_BACKUPS, _TRAFFIC, _LINKS)
    }
    return Measured.of_ratios("backup_speed", meanings, rounds, peer)


def _start_servers(running: ExitStack, stage: Stage, root: Path, rows: int) -> dict[str, Server]:
    """Start the sides that the stage asks for. A missing etcd is left out."""
    progress(f"backup_speed: filling {rows:,} rows")
    servers: dict[str, Server] = {}
    if OURS in stage.sides:
        servers[OURS] = NeumannServer(running, root / OURS, copy_this(root / "release"), rows)

    if THEIRS in stage.sides and stage.against:
        release = baseline.install(stage.root, stage.against)
        servers[THEIRS] = NeumannServer(running, root / THEIRS, release, rows)
    elif THEIRS in stage.sides:
        try:
            servers[THEIRS] = EtcdServer(running, root / THEIRS, stage, rows)
        except Missing as error:
            if not servers:
                raise
            progress(f"backup_speed: ours alone: {error}")
    return servers


def _measure_round(servers: dict[str, Server], links: Sequence[str], rows: int, number: int) -> Round:
    figures: dict[str, dict[str, float]] = {side: {} for side in servers}
    order = list(servers) if number % 2 else list(reversed(servers))

    for case, (link, traffic, backup) in enumerate(itertools.product(links, _TRAFFIC, _BACKUPS)):
        name = f"{backup}_{traffic}_{link}"
        for side in order:
            server = servers[side]
            if backup == "first":
                server.forget_backups()
            else:
                server.change(int(rows * _CHANGED_SHARE), seed=100 * number + case)

            _wait_until_idle(list(servers.values()))
            figures[side][f"{name}_s"] = _time_backup(server, traffic, link)

        if servers.keys() == {OURS, THEIRS}:
            figures[OURS][f"{name}_ratio"] = figures[THEIRS][f"{name}_s"] / figures[OURS][f"{name}_s"]
    return figures


def _wait_until_idle(servers: Sequence[Server]) -> None:
    """Wait for the flushes and merges that the last step has caused."""
    while True:
        before_s = sum(server.cpu_seconds() for server in servers)
        time.sleep(_IDLE_S)
        if sum(server.cpu_seconds() for server in servers) - before_s < _IDLE_S / 20:
            return


def _time_backup(server: Server, traffic: str, link: str) -> float:
    with (
        _DistantRelay(server.port) if link == "20ms" else nullcontext(server) as target,
        _light_traffic(server) if traffic == "light" else nullcontext(),
    ):
        began_s = time.perf_counter()
        server.back_up(target.port)
        return time.perf_counter() - began_s


@contextmanager
def _light_traffic(server: Server) -> Iterator[None]:
    """Put rows at a steady rate, from shortly before the block until its end."""
    is_over = threading.Event()

    def put_steadily() -> None:
        with closing(http.client.HTTPConnection("127.0.0.1", server.port, timeout=60)) as connection:
            due_s = time.monotonic()
            while not is_over.wait(max(0.0, due_s - time.monotonic())):
                connection.request(*server.light_put, headers={"Content-Type": "application/json"})
                response = connection.getresponse()
                body = response.read()
                if response.status != 200:
                    raise LoadFailed(f"a put during a backup got {response.status}: {body!r:.200}")
                due_s += 1 / _LIGHT_PUTS_PER_S

    with ThreadPoolExecutor(1) as thread:
        putting = thread.submit(put_steadily)
        try:
            time.sleep(_IDLE_S)
            yield
        finally:
            is_over.set()
        putting.result()


class _DistantRelay(Relay):
    """A relay with a round trip of _ROUND_TRIP_S, which each handshake takes too."""

    def __init__(self, target_port: int) -> None:
        super().__init__(target_port, Direction(_ROUND_TRIP_S / 2), Direction(_ROUND_TRIP_S / 2))

    def directions(self, client: socket.socket) -> tuple[Direction, Direction]:
        time.sleep(_ROUND_TRIP_S)
        return super().directions(client)


class NeumannServer:
    """A `Server` of a release, with that release's command. It runs until `running` is closed."""

    light_put = Request("PUT", "/kv/traffic/k", "1")

    def __init__(self, running: ExitStack, root: Path, release: Release, rows: int) -> None:
        self._release = release
        self._rows = rows
        self._repository = root / "repository"

        cluster = running.enter_context(Cluster(root, ids=("n1",), is_closed=False))
        self._member = cluster["n1"]
        self.port = self._member.admin_port
        filled.fill_member(self._member.data, rows, self._member.id, self._member.address)
        cluster.start(launcher=release.launcher)

        # Each backup then has the same number of rows, and finds the program and the files in the page cache.
        self._member.must_request(self.light_put.method, self.light_put.path, 1)
        self.back_up(self.port)

    def change(self, count: int, seed: int) -> None:
        rng = random.Random(seed)
        with neumann.sync.connect(self._member.address) as db:
            for batch in itertools.batched(rng.sample(range(self._rows), count), _BATCH_ROWS, strict=False):
                db.batch([neumann.Put(filled.TABLE, filled.key(n), filled.text(rng)) for n in batch])

    def forget_backups(self) -> None:
        shutil.rmtree(self._repository)

    def back_up(self, port: int) -> None:
        command = [*self._release.admin, "backup", "--init", "--repo", str(self._repository)]
        backup = json.loads(must([*command, "--admin", f"http://127.0.0.1:{port}", "--format", "json"]))
        if backup["rows"] != self._rows + 1:  # The light traffic has one row.
            raise LoadFailed(f"a backup has {backup['rows']:,} rows, not {self._rows + 1:,}")

    def verify(self) -> None:
        must([*self._release.admin, "verify", "--repo", self._repository])

    def cpu_seconds(self) -> float:
        assert self._member.process is not None
        return self._member.process.cpu_seconds()


class EtcdServer:
    """A `Server` that is one member of etcd. It runs until `running` is closed."""

    light_put = Request("POST", "/v3/kv/put", '{"key": "aw==", "value": "MQ=="}')  # "k" and "1" in Base64

    def __init__(self, running: ExitStack, root: Path, stage: Stage, rows: int) -> None:
        self._etcdctl = require("etcdctl", "etcd-client")
        self._file = root / "snapshot"
        generator.build()

        self._etcd = running.enter_context(Etcd(stage, root, size=1))
        [self.port] = self._etcd.client_ports
        self.change(rows, seed=0)
        self.back_up(self.port)

    def change(self, count: int, seed: int) -> None:
        # These are the first rows. Which ones change makes no difference to a copy of the whole file.
        self._etcd.fill(Load("put", connections=8, outstanding=32, keys=count))

    def forget_backups(self) -> None:
        self._file.unlink()

    def back_up(self, port: int) -> None:
        command = [
            str(self._etcdctl),
            "--endpoints",
            f"127.0.0.1:{port}",
            "snapshot",
            "save",
            str(self._file),
        ]
        must(command, {"ETCDCTL_API": "3"})

    def cpu_seconds(self) -> float:
        return self._etcd.cpu_seconds()
