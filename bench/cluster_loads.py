"""The benchmarks that put one load on two clusters in turn.

Each side has three nodes with default settings, and a quorum syncs every write. Values have 100 bytes, on
10,000 existing keys. One Go program (loadgen/) drives both sides with the same connections, keys and seed.

What favors neumann:
- The high ratios need many requests in flight. neumann handles everything that arrives in one socket read as
  a batch, while gRPC schedules each request separately.
- The driver for the pipelined loads is written for this protocol. The public Python client costs more for
  each request (`put_python_client`).
- 10,000 keys fit in the caches. `ycsb` measures a single node whose rows do not.
- etcd keeps every revision of a key (MVCC), and can read at any of them. neumann keeps only the newest.
- Two shared cores and a fast fsync make CPU time the bottleneck. etcd can use more cores, whereas a neumann
  node handles requests on one. A slower disk or a real network would also narrow the gaps.
- Over HTTP, etcd is reached through its JSON gateway, which adds a gRPC hop.
- 3.4 is Debian's etcd, not the newest.

What favors etcd:
- Its history is never compacted during a run, while neumann flushes and compacts throughout.
- In the benchmarks whose load on neumann comes from Python, etcd's may come from Go, on the same cores.
"""

from dataclasses import dataclass

from bench.harness.compare import Result, compare
from bench.harness.load import Load
from bench.harness.stage import Stage


@dataclass(frozen=True, slots=True)
class ClusterLoad:
    name: str
    description: str
    load: Load
    figure: str = "rate"

    def measure(self, stage: Stage) -> Result:
        return compare(stage, self.name, self.load, self.figure)


CLUSTER_LOADS = (
    ClusterLoad(
        "put_single",
        "Latency of a put where one client waits for each: 1 connection x 1 outstanding.",
        Load("put", connections=1, outstanding=1),
        figure="p50_ms",
    ),
    ClusterLoad(
        "put_pipelined",
        "Rate of puts: 8 connections x 32 outstanding, 100-byte values, 10,000 keys, snapshots on.",
        Load("put", connections=8, outstanding=32),
    ),
    ClusterLoad(
        "bulk_load",
        "Rows a second in atomic batches of 100: 4 connections x 4 outstanding.",
        Load("bulk", connections=4, outstanding=4),
    ),
    ClusterLoad(
        "http_kv",
        "Rate of HTTP requests, PUT or GET at random: 64 keep-alive connections over all three nodes.",
        Load("mixed", connections=64, outstanding=1, http=True),
    ),
    ClusterLoad(
        "get_linearizable",
        "Rate of linearizable gets of present keys: 8 connections x 32 outstanding, warm.",
        Load("get", connections=8, outstanding=32),
    ),
)
