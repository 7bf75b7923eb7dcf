"""neumann's side of a comparison: a cluster of three server processes on loopback.

`Neumann` is the counterpart of `Etcd` in etcd.py. The processes are managed by `Cluster` of tests/support.
The base class `Server` adds `fill` and `drive`, which run the load generator against the address that
`target` returns.
"""

import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

from bench.harness import baseline
from bench.harness.load import Load
from bench.harness.side import Server
from bench.harness.stage import Stage
from tests.support.cluster import BIN, Cluster


class Neumann(Server):
    """A cluster with default settings, which runs during a `with` block. Its data is below `root`.

    With --profile, each node runs under cProfile.
    """

    name = "neumann"

    def __init__(self, stage: Stage, root: Path) -> None:
        self._cluster = Cluster(root)
        self._profile = stage.profile

    def __enter__(self) -> Self:
        try:
            for member in self._cluster.members:
                member.start("--bootstrap", launcher=self._launcher(member.id))
            self._cluster.wait_serving()
            self._cluster.wait_voters(len(self._cluster.members))
        except BaseException:
            self._cluster.stop()
            raise
        return self

    def _launcher(self, node_id: str) -> Sequence[str | Path]:
        """Return the command that starts a node, without its options. Subclasses override it."""
        if self._profile is None:
            return (BIN / "neumann",)
        self._profile.mkdir(parents=True, exist_ok=True)
        return (sys.executable, "-m", "cProfile", "-o", self._profile / f"{node_id}.prof", BIN / "neumann")

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._cluster.stop()

    def target(self, load: Load) -> tuple[str, str]:
        """Return the load generator's driver and endpoints: all nodes for HTTP, or else the leader."""
        if load.http:
            urls = [member.admin_url for member in self._cluster.members]
            return "neumann-http", ",".join(url.removeprefix("http://") for url in urls)
        return "neumann", self._cluster.leader().address

    @property
    def contact(self) -> str:
        """The argument for `neumann.connect`."""
        return self._cluster.contact

    def leader(self) -> str:
        """Wait until all members vote and one leads, and return its id."""
        self._cluster.wait_voters(len(self._cluster.members))
        self._cluster.wait_serving()
        return self._cluster.leader().id

    @property
    def node_ids(self) -> list[str]:
        return [member.id for member in self._cluster.members]

    @property
    def pids(self) -> list[int]:
        """The process ids of the running nodes."""
        return [member.process.pid for member in self._cluster.members if member.process]

    def address(self, node_id: str) -> str:
        """Return the address at which a member listens for RPC."""
        return self._cluster[node_id].address

    def http_address(self, node_id: str) -> str:
        """Return the address at which a member listens for HTTP."""
        return self._cluster[node_id].admin_url.removeprefix("http://")

    def kill(self, node_id: str) -> None:
        """Send SIGKILL to a node, without waiting for its process to end."""
        process = self._cluster[node_id].process
        assert process is not None
        process.send(signal.SIGKILL)

    def start(self, node_id: str) -> None:
        """Start a node that was killed."""
        self._cluster[node_id].kill()  # This waits until the old process has ended.
        self._cluster[node_id].start("--bootstrap", launcher=self._launcher(node_id))

    def cpu_seconds(self) -> float:
        """Return the CPU time of all nodes so far."""
        return sum(member.process.cpu_seconds() for member in self._cluster.members if member.process)


class Released(Neumann):
    """The same cluster, run by the earlier release that `--against` names."""

    def __init__(self, stage: Stage, root: Path) -> None:
        super().__init__(stage, root)
        assert stage.against is not None
        self.name = stage.against
        self._release = baseline.install(stage.root, stage.against)

    def _launcher(self, node_id: str) -> Sequence[str | Path]:
        return self._release.launcher
