"""Every benchmark by its name, in the groups that `scripts/bench --help` prints.

To add a benchmark, write `bench/NAME.py` with a function `measure(stage)`, or add a row to
`cluster_loads.py`. Then list NAME in `GROUPS`.
"""

import importlib
from collections.abc import Callable
from dataclasses import dataclass

from bench.cluster_loads import CLUSTER_LOADS
from bench.harness.compare import Result
from bench.harness.measured import Measured
from bench.harness.stage import Stage

_MAIN_LOADS = ("put_single", "put_pipelined", "bulk_load", "http_kv", "get_linearizable")
MAIN = (*_MAIN_LOADS, "restore")
"""What `--quick` runs without a name. These take less than five minutes together."""
WITH_AGAINST = (
    *_MAIN_LOADS,
    "aged_repository",
    "aged_store",
    "backup_speed",
    "busy_store",
    "helpers",
    "index_memory",
    "lock",
    "single_calls",
    "sql_filter",
    "write_amplification",
)
"""The benchmarks that can measure an earlier release too. In a load on a cluster, it replaces etcd."""

GROUPS = {
    "main benchmarks": MAIN,
    "compared with etcd": (
        "put_python_client",
        "transact",
        "transact_16",
        "queue",
        "lock",
        "failover",
        "distant",
        "counter",
    ),
    "a shared store, compared with sqlite3 and others": (
        "shared",
        "shared_calls",
        "ycsb",
        "find",
        "sql_filter",
        "sql_join",
        "imports",
        "exports",
        "queue_shared",
    ),
    "memory and disk space": (
        "memory",
        "index_memory",
        "aged_store",
        "small_volume",
        "log_size",
        "write_amplification",
    ),
    "backup and recovery": (
        "backup",
        "backup_speed",
        "store_size",
        "aged_repository",
        "many_starts",
        "rollout",
        "undo",
        "busy_store",
        "litestream",
    ),
    "repositories": ("s3_requests", "slow_link", "delete_markers", "rpo"),
    "costs that must not grow": (
        "put_calls",
        "single_calls",
        "bulk_writes",
        "deleted_rows",
        "short_runs",
        "watchers",
        "helpers",
    ),
}


@dataclass(frozen=True, slots=True)
class Benchmark:
    """One entry of the catalog.

    Attributes:
        description: The line that `--help` prints.
        measure: Runs the benchmark with the options in a `Stage`, and returns its figures.
        is_part_of_another: Another benchmark includes it, so a run of all benchmarks does not repeat it.
    """

    description: str
    measure: Callable[[Stage], Result | Measured]
    is_part_of_another: bool = False


def benchmarks() -> dict[str, Benchmark]:
    """Return all benchmarks by name, in the order of `GROUPS`."""
    loads = {load.name: Benchmark(load.description, load.measure) for load in CLUSTER_LOADS}
    names = [name for group in GROUPS.values() for name in group]
    return {name: loads.get(name) or _from_module(name) for name in names}


def _from_module(name: str) -> Benchmark:
    """Import `bench/NAME.py`. The summary of its docstring is the benchmark's description."""
    module = importlib.import_module(f"bench.{name}")
    summary, _, _ = (module.__doc__ or "").partition("\n\n")
    return Benchmark(summary, module.measure, is_part_of_another=hasattr(module, "PART_OF"))
