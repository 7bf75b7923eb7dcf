"""`scripts/bench [NAME ...] [--quick] [--json FILE]`: runs benchmarks, and prints the ratios first.

`catalog.py` lists the benchmarks. Most measure neumann ("ours") and a peer ("theirs"), such as etcd or
sqlite3, in alternating rounds. Each gets a `Stage` with the options of the run, and returns its figures and
their ratios. The exit status is 1 if a benchmark failed, or if none gave a result.
"""

import argparse
import asyncio
import json
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from bench.catalog import GROUPS, MAIN, WITH_AGAINST, Benchmark, benchmarks
from bench.harness.compare import Result
from bench.harness.load import LoadFailed, Missing
from bench.harness.machine import describe
from bench.harness.measured import Measured
from bench.harness.peak_memory import COMBINATIONS
from bench.harness.stage import OURS, QUICK_ROUNDS, ROUNDS, THEIRS, Stage
from tests.support.environment import isolate
from tests.support.process import StartFailed
from tests.support.releases import LAST

FAILURES = (LoadFailed, StartFailed, OSError)  # a TimeoutError is an OSError
"""The errors of a benchmark that may succeed on another machine."""


def describe_benchmarks(catalog: dict[str, Benchmark]) -> str:
    """Return the part of `--help` that describes each benchmark, group by group."""
    lines = []
    for heading, names in GROUPS.items():
        lines += ["", f"{heading}:", *(f"  {name:24} {catalog[name].description}" for name in names)]
    return "\n".join(lines)


def parse_arguments(catalog: dict[str, Benchmark]) -> argparse.Namespace:
    """Parse the command line, and exit with a usage error if its options do not fit together."""
    parser = argparse.ArgumentParser(
        prog="scripts/bench",
        description=f"Measure neumann, beside a peer where there is one.\n{describe_benchmarks(catalog)}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "names", nargs="*", metavar="NAME", help="default: all, or with --quick the main ones"
    )
    parser.add_argument(
        "--quick", action="store_true", help="two rounds of 2 s, not three of 5 s, and small stores"
    )
    parser.add_argument("--rounds", type=int, metavar="N", help="this many rounds, without changing any size")
    parser.add_argument("--large", action="store_true", help="the largest stores too: minutes more, and disk")
    parser.add_argument(
        "--megabytes",
        type=int,
        metavar="N",
        help="the size of store_size, aged_store, small_volume, memory and write_amplification",
    )
    parser.add_argument(
        "--combination", choices=COMBINATIONS, help="for memory: only these values and this repository"
    )
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep and reuse busy_store's repositories")
    parser.add_argument("--prepare", action="store_true", help="with --keep: only create them")
    parser.add_argument(
        "--against", choices=[LAST], metavar="VERSION", help=f"compare with the last release, {LAST}"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results there as well")
    parser.add_argument("--only", choices=(OURS, THEIRS), help="measure one side, for finding things out")
    parser.add_argument("--profile", type=Path, metavar="DIR", help="cProfile our nodes; slows them")
    parser.add_argument("--directory", type=Path, help="for data (the system's temporary one)")
    options = parser.parse_args()

    if unknown := [name for name in options.names if name not in catalog]:
        parser.error(f"no benchmark is called {unknown[0]!r}; --help lists them")
    if options.rounds is not None and options.rounds < 1:
        parser.error("--rounds must be at least 1")
    if options.prepare and not (options.keep and options.names == ["busy_store"]):
        parser.error("--prepare needs busy_store and --keep DIR")
    if options.against and not (options.names and set(options.names) <= set(WITH_AGAINST)):
        parser.error(f"--against works only with these benchmarks: {', '.join(WITH_AGAINST)}")
    return options


def exit_on_signal(number: int, _frame: object) -> None:
    """Exit by raising SystemExit, so that the servers are stopped too.

    In an event loop, the exception is raised between two callbacks. At any other point it could drop the next
    step of a task, and `asyncio.run` would then wait for that task forever.
    """
    status = 128 + number  # as a shell reports a process that a signal has ended
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        sys.exit(status)
    loop.call_soon_threadsafe(sys.exit, status)


def stage_of(options: argparse.Namespace, root: Path) -> Stage:
    """Return the settings that every benchmark gets. Their data goes below `root`."""
    return Stage(
        root,
        rounds=options.rounds or (QUICK_ROUNDS if options.quick else ROUNDS),
        seconds=2.0 if options.quick else 5.0,
        warmup_s=0.5 if options.quick else 1.0,
        sides=(options.only,) if options.only else (OURS, THEIRS),
        profile=options.profile and options.profile.resolve(),
        quick=options.quick,
        large=options.large,
        megabytes=options.megabytes,
        keep=options.keep and options.keep.resolve(),
        prepare=options.prepare,
        against=options.against,
        combination=options.combination,
    )


def main() -> int:
    catalog = benchmarks()
    options = parse_arguments(catalog)
    all_names = [name for name, benchmark in catalog.items() if not benchmark.is_part_of_another]
    default_names = MAIN if options.quick else all_names

    # An installed program has its bytecode. Without it, most of a short command's time is compilation.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    signal.signal(signal.SIGTERM, exit_on_signal)
    root = Path(tempfile.mkdtemp(prefix="neumann-bench-", dir=options.directory))
    stage = stage_of(options, root)

    try:
        machine = describe(root)
        if machine["file_system"] == "tmpfs":
            print(f"bench: {root} is in memory: fdatasync costs nothing; see --directory", file=sys.stderr)
        report = Report(options.json, machine)
        for name in options.names or default_names:
            report.run(name, catalog[name].measure, stage)
    finally:
        shutil.rmtree(root, ignore_errors=True)

    print_results(report.results, machine)
    for line in report.failures:
        print(f"bench: {line}", file=sys.stderr)
    return 1 if report.failures or not report.results else 0


class Report:
    """Runs benchmarks and collects their results, so that one failure does not lose the others.

    The JSON `file` is rewritten after each benchmark. Each result in it names its machine and its options.
    """

    def __init__(self, file: Path | None, machine: dict[str, object]) -> None:
        self._file = file
        self._machine = machine
        self._records: list[dict[str, object]] = []
        self.results: list[Result | Measured] = []
        self.failures: list[str] = []

    def run(self, name: str, measure: Callable[[Stage], Result | Measured], stage: Stage) -> None:
        """Measure a benchmark. If its programs are not installed, skip it with one line."""
        began_s = time.monotonic()
        try:
            result = measure(stage)
        except Missing as error:
            print(f"{name}: skipped: {error}", file=sys.stderr)
        except FAILURES as error:
            self.failures.append(f"{name} failed: {error}")
            print(self.failures[-1], file=sys.stderr)
        else:
            took_s = round(time.monotonic() - began_s)
            self.results.append(result)
            self._records.append(
                result.to_json() | {"options": stage.options(), "machine": self._machine, "took_s": took_s}
            )

        if self._file is not None:
            self._file.write_text(json.dumps(self._records, indent=2) + "\n")


def print_results(results: Sequence[Result | Measured], machine: dict[str, object]) -> None:
    """Print the ratios, then each side's medians, then the machine."""
    for result in results:
        if result.ratio is not None:
            print(result.ratio_line())
    print()
    for result in results:
        print("\n".join(result.lines()))
    print("\n" + ", ".join(f"{name} {value}" for name, value in machine.items()))


if __name__ == "__main__":
    isolate()
    sys.exit(main())
