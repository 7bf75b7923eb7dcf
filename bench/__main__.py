"""`scripts/bench [NAME ...] [--quick] [--json FILE]`: runs questions, and prints the ratios first."""

from __future__ import annotations

import argparse
import asyncio
import importlib
import json
import os
import pkgutil
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Protocol

import bench
from bench.harness.load import LoadFailed, Missing
from bench.harness.machine import describe
from bench.harness.stage import OURS, THEIRS, Stage
from tests.released.releases import RELEASED
from tests.support.environment import isolate
from tests.support.process import StartFailed

FAILURES = (LoadFailed, StartFailed, OSError)  # a TimeoutError is an OSError
"""The errors of a question that may succeed on another machine."""
CLUSTER_LOADS = ("put_single", "put_pipelined", "put_connections", "bulk_load", "http_kv", "get_linearizable")
"""The benchmarks in which `--against` replaces etcd with an earlier release."""
MAIN = (*CLUSTER_LOADS, "put_open_loop", "point_get", "restore", "idle")
"""What `--quick` asks without a name. These take less than five minutes together."""


def questions() -> dict[str, Any]:
    """Modules of this package that measure something, by name."""
    names = [found.name for found in pkgutil.iter_modules(bench.__path__) if not found.name.startswith("_")]
    modules = {name: importlib.import_module(f"bench.{name}") for name in names}
    return {name: module for name, module in modules.items() if hasattr(module, "measure")}


def arguments(known: dict[str, Any]) -> argparse.Namespace:
    meanings = "\n".join(f"  {name:24} {module.__doc__.splitlines()[0]}" for name, module in known.items())
    parser = argparse.ArgumentParser(
        prog="scripts/bench",
        description=f"Measure neumann, beside others where there are such.\n\n{meanings}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "names", nargs="*", metavar="NAME", help="questions; without one all, or with --quick the main ones"
    )
    parser.add_argument(
        "--quick", action="store_true", help="two rounds of 2 s, not three of 5 s, and small stores"
    )
    parser.add_argument("--large", action="store_true", help="the largest stores too: minutes more, and disk")
    parser.add_argument(
        "--megabytes", type=int, metavar="N", help="the size of store_size, aged_store and small_volume"
    )
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep and reuse busy_store's repositories")
    parser.add_argument("--prepare", action="store_true", help="with --keep: only create them")
    parser.add_argument(
        "--against", choices=RELEASED, metavar="VERSION", help="compare with this release instead of etcd"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results there as well")
    parser.add_argument("--only", choices=(OURS, THEIRS), help="measure one side, for finding things out")
    parser.add_argument("--profile", type=Path, metavar="DIR", help="cProfile our nodes; slows them")
    parser.add_argument("--directory", type=Path, help="for data (the system's temporary one)")
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in known]:
        parser.error(f"no question is called {unknown[0]!r}; there are {', '.join(known)}")
    if options.prepare and not (options.keep and options.names == ["busy_store"]):
        parser.error("--prepare needs busy_store and --keep DIR")
    if options.against and not (options.names and set(options.names) <= set(CLUSTER_LOADS)):
        parser.error(f"--against works only with these benchmarks: {', '.join(CLUSTER_LOADS)}")
    return options


def exit_on_signal(number: int, _frame: object) -> None:
    """Exit with an exception, so that the servers are stopped too.

    An event loop raises it between two callbacks. Elsewhere it could drop the next step of a task, and
    `asyncio.run` would then wait for that task forever."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        sys.exit(128 + number)
    loop.call_soon_threadsafe(sys.exit, 128 + number)


def main() -> int:
    known = questions()
    options = arguments(known)
    # An installed program has its bytecode. Without it, most of a short command's time is compilation.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    signal.signal(signal.SIGTERM, exit_on_signal)
    root = Path(tempfile.mkdtemp(prefix="neumann-bench-", dir=options.directory))
    rounds, seconds, warmup_s = (2, 2.0, 0.5) if options.quick else (3, 5.0, 1.0)
    sides = (options.only,) if options.only else (OURS, THEIRS)
    profile = options.profile and options.profile.resolve()
    stage = Stage(
        root,
        rounds,
        seconds,
        warmup_s,
        sides,
        profile,
        options.quick,
        options.large,
        options.megabytes,
        options.keep and options.keep.resolve(),
        options.prepare,
        options.against,
    )
    try:
        machine = describe(root)
        if machine["file_system"] == "tmpfs":
            print(f"bench: {root} is in memory: fdatasync costs nothing; see --directory", file=sys.stderr)
        answers = Answers(options.json)
        every = [name for name, module in known.items() if not hasattr(module, "PART_OF")]
        for name in options.names or (MAIN if options.quick else every):
            answers.ask(name, known[name].measure, stage)
    finally:
        shutil.rmtree(root, ignore_errors=True)
    print_results(answers.results, machine)
    for line in answers.failures:
        print(f"bench: {line}", file=sys.stderr)
    return 1 if answers.failures or not answers.results else 0


class Answer(Protocol):
    """The result of a question: a compare.Result or a measured.Measured."""

    @property
    def name(self) -> str: ...

    @property
    def ratio(self) -> float | None: ...

    def to_json(self) -> dict[str, Any]: ...

    def ratio_line(self) -> str: ...

    def lines(self) -> list[str]: ...


class Answers:
    """The results so far; `file` always has all of them. A question that fails does not lose the others."""

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self.results: list[Answer] = []
        self.failures: list[str] = []

    def ask(self, name: str, measure: Callable[[Stage], Answer], stage: Stage) -> None:
        """Measure a question. If its programs are not installed, skip it with one line."""
        try:
            self.results.append(measure(stage))
        except Missing as error:
            print(f"{name}: skipped: {error}", file=sys.stderr)
        except FAILURES as error:
            self.failures.append(f"{name} failed: {error}")
            print(self.failures[-1], file=sys.stderr)
        if self._file is not None:
            self._file.write_text(json.dumps([one.to_json() for one in self.results], indent=2) + "\n")


def print_results(results: Sequence[Answer], machine: dict[str, object]) -> None:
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
