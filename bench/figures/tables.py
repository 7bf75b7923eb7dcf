"""The rows of each published table: which figure of which benchmark they show, and under what text."""

from typing import NamedTuple

from bench.harness.stage import OURS, THEIRS


class Unit(NamedTuple):
    """How a figure is shown: multiplied by `factor`, rounded to significant `digits`, and with a `suffix`.

    For a rate, more is better. For every other figure, less is.
    """

    suffix: str
    digits: int = 2
    factor: float = 1
    is_rate: bool = False


class Row(NamedTuple):
    """One row of a table.

    Attributes:
        figure: The name of neumann's figure in the benchmark's rounds.
        peer: The product that it is compared with, if any.
        peer_figure: The name of that product's figure, if it differs from `figure`.
        peer_side: The side under which the benchmark reports that figure.
    """

    benchmark: str
    text: str
    figure: str
    unit: Unit
    peer: str = ""
    peer_figure: str = ""
    peer_side: str = THEIRS


_RATE = Unit("/s", digits=3, is_rate=True)
_S, _MS, _US = Unit(" s"), Unit(" ms"), Unit(" µs")
_MB, _GB, _MIB, _BYTES = (Unit(f" {name}", digits=3) for name in ("MB", "GB", "MiB", "bytes"))
_NUMBER = Unit("")
_ETCD, _SQLITE, _LITESTREAM = "etcd 3.4", "sqlite3", "Litestream"


def _shared(text: str, run: str, peer: str = _SQLITE) -> Row:
    return Row("shared", text, f"{run}_sync_per_s", _RATE, peer, f"{run}_{peer.lower()}_per_s")


def _update_all(text: str, kind: str) -> Row:
    figure, loop_figure = f"{kind}_update_all_cpu_s", f"{kind}_loop_cpu_s"
    return Row("bulk_writes", text, figure, _S, "a loop of `update`", loop_figure, peer_side=OURS)


def _backup(text: str, case: str) -> Row:
    return Row("backup_speed", text, f"{case}_s", _S, _ETCD)


def _recovery(text: str, figure: str, peer_figure: str = "litestream_restore_s") -> Row:
    return Row("busy_store", text, figure, _S, _LITESTREAM, peer_figure, peer_side=OURS)


def _aged(text: str, figure: str) -> Row:
    return Row("aged_store", text, figure, _NUMBER, "RocksDB", f"RocksDB_{figure}")


TABLES = {
    "readme": (
        Row("put_single", "three nodes: one put at a time", "p50_ms", _MS, _ETCD),
        Row("transact_16", "three nodes: transactions of 16 workers", "done_per_s", _RATE, _ETCD),
        _shared("one machine: repeated gets of the same rows", "get_1"),
        _shared("one machine: puts of one process", "put_1"),
    ),
    "cluster": (
        Row("put_single", "the median latency of one put at a time", "p50_ms", _MS, _ETCD),
        Row("transact", "transfers between two of 1,000 accounts, by one worker", "done_per_s", _RATE, _ETCD),
        Row(
            "transact_16",
            "transfers between two of 1,000 accounts, by 16 workers",
            "done_per_s",
            _RATE,
            _ETCD,
        ),
        Row("queue", "jobs that one worker adds, takes and finishes", "done_per_s", _RATE, _ETCD),
        Row("put_python_client", "puts from 256 tasks that share a Python client", "rate", _RATE, _ETCD),
        Row("http_kv", "PUT or GET over HTTP, on 64 connections to all nodes", "rate", _RATE, _ETCD),
        Row("bulk_load", "rows in atomic batches of 100, with 16 batches in flight", "rate", _RATE, _ETCD),
        Row("put_pipelined", "puts, on 8 connections with 32 in flight each", "rate", _RATE, _ETCD),
        Row("get_linearizable", "linearizable gets, with as many in flight", "rate", _RATE, _ETCD),
        Row("failover", "from a kill of the leader to the next accepted write", "p50_ms", _MS, _ETCD),
    ),
    "shared": (
        _shared("gets", "get_1"),
        _shared("gets", "get_1", "diskcache"),
        _shared("gets", "get_1", "Valkey"),
        _shared("95 % gets and 5 % puts", "mix_1"),
        _shared("puts", "put_1"),
        _shared("puts", "put_1", "diskcache"),
        _shared("puts", "put_1", "Valkey"),
        _shared("puts of 4 processes", "put_4"),
        _shared("puts of 16 processes", "put_16"),
        _shared("puts of 16 processes", "put_16", "Valkey"),
        _shared("updates", "update_1"),
        _shared("updates of 4 processes", "update_4"),
        _shared("scans of 100 rows", "scan_1"),
    ),
    "application": (
        Row(
            "shared",
            "transactions that change 2 of 5,000 cached rows",
            "calls_change_2_per_s",
            _RATE,
            _SQLITE,
        ),
        Row("shared", "gets of rows that are not cached", "calls_get_uncached_per_s", _RATE, _SQLITE),
        Row("shared", "gets of absent keys", "calls_get_absent_per_s", _RATE, _SQLITE),
        Row(
            "shared",
            "rows of a `get_many` of 10,000 that are not cached",
            "calls_get_many_uncached_per_s",
            _RATE._replace(factor=10_000),
            _SQLITE,
        ),
        Row("shared", "SQL counts of all 5,000 rows", "calls_count_per_s", _RATE, _SQLITE),
        Row("sql_filter", "rows that a SQL filter reads in a CPU second", "fifth_rows_per_s", _RATE, _SQLITE),
        Row("sql_join", "rows of a SQL join on the key, in a CPU second", "join_rows_per_s", _RATE, _SQLITE),
        Row(
            "ycsb",
            "half reads and half updates, on 50,000 rows with 4 MiB of cache",
            "A_per_s",
            _RATE,
            _SQLITE,
        ),
        Row("find", "an indexed lookup among 1,000,000 rows", "lookup_large_us", _US, _SQLITE),
        Row("find", "the build of that index", "build_s", _S, _SQLITE),
        Row("queue_shared", "empty jobs that `work` drains in one process", "workers_1_per_s", _RATE, "huey"),
        Row("queue_shared", "the same in 16 processes", "workers_16_per_s", _RATE, "huey"),
        Row(
            "queue_shared",
            "empty jobs that a loop of `take` drains",
            "processes_1_per_s",
            _RATE,
            "huey",
            "workers_1_per_s",
        ),
    ),
    "bulk": (
        Row("bulk_writes", "`put_many` of dicts", "put_many_cpu_s", _S, "batches", "batches_cpu_s", OURS),
        _update_all("`update_all` of dicts", "dict"),
        _update_all("`update_all` of dataclasses", "dataclass"),
    ),
    "files": (
        Row("imports", "`import` from JSON Lines", "jsonl_s", _S, _SQLITE),
        Row("imports", "`import` from CSV", "csv_s", _S, _SQLITE),
        Row("exports", "`export` to JSON Lines", "jsonl_s", _S, _SQLITE),
        Row("exports", "`export` to CSV", "csv_s", _S, _SQLITE),
    ),
    "backup": (
        _backup("the first backup of an idle node", "first_idle_loopback"),
        _backup("the first backup, beside 50 puts a second", "first_light_loopback"),
        _backup("the first backup, beside those puts and over a round trip of 20 ms", "first_light_20ms"),
        _backup("the next backup of an idle node", "next_idle_loopback"),
        _backup("the next backup, beside 50 puts a second", "next_light_loopback"),
        _backup("the next backup, beside those puts and over a round trip of 20 ms", "next_light_20ms"),
    ),
    "protect": (
        Row("litestream", "from a commit until the repository has it", "lag_s", _S, _LITESTREAM),
        Row("litestream", "the size of the repository", "repository_mb", _MB, _LITESTREAM),
        Row("litestream", "what the updates have added to it", "updates_mb", _MB, _LITESTREAM),
        Row("litestream", "a restore to the latest state", "restore_latest_s", _S, _LITESTREAM),
        Row("litestream", "a restore to a point in time", "restore_time_s", _S, _LITESTREAM),
    ),
    "recovery": (
        _recovery("a restore after a crash just before a backup", "crashed_restore_s"),
        Row("busy_store", "that restore, with the wait for the former writer", "crashed_start_s", _S),
        _recovery("a restore with a generated log that makes a backup due", "longest_restore_s"),
        _recovery(
            "that restore, if Litestream has replicated only the writes of that log",
            "longest_restore_s",
            "same_writes_litestream_restore_s",
        ),
        Row("busy_store", "a restore just after a backup", "no_log_restore_s", _S),
        Row("busy_store", "a backup before a planned deployment", "planned_backup_s", _S),
        Row("busy_store", "the downtime of that deployment", "planned_downtime_s", _S),
        Row("rollout", "the longest request while the Flask example is deployed", "flask_pause_s", _S),
    ),
    "shop": (
        Row("busy_store", "the peak memory of a node and its helpers", "node_peak_mib", _MIB),
        Row("busy_store", "the memory of an index, for each row", "index_resident_bytes_per_row", _BYTES),
        Row("busy_store", "the data directory after the load", "data_directory_mb", _MB),
        Row("busy_store", "one backup after the load", "backup_mb", _MB),
        Row("busy_store", "the log of one write", "log_bytes_per_write", _BYTES),
        Row("busy_store", "backups a day", "longest_backups_per_day", Unit("", digits=3)),
        Row("busy_store", "the repository, with its log", "longest_keep_7_stored_gb", _GB),
        Row("busy_store", "the downloads that verify 30 days of backups", "longest_checks_gb_per_month", _GB),
    ),
    "aged": (
        _aged("table files, as a mean over all ages", "tables_mean"),
        _aged("table files at the worst age", "tables_worst"),
        _aged(
            "table files at their peak, with uniform keys and merges running", "uniform_tables_writing_worst"
        ),
        _aged("table files after deleting nine tenths of the rows", "tables_deleted"),
        Row("aged_store", "a backup, as a mean over all ages", "backup_mean", _NUMBER),
        _aged("the data directory at its worst age", "directory_worst"),
        Row("aged_store", "that directory without the snapshots of the backups", "unpinned_worst", _NUMBER),
        _aged("bytes written to disk for each byte of the updates", "written_per_byte"),
    ),
}
