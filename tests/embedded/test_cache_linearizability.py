"""Worker processes read through their row caches and write, and the merged history must be linearizable.

Each fault also strikes while nobody writes. All caches are full then, so an outdated row would be read.
"""

from __future__ import annotations

import os
import shutil
import signal
from collections import Counter
from contextlib import ExitStack, contextmanager

import pytest

import neumann
from tests.campaigns.history.linear import Illegal, check_key
from tests.campaigns.history.record import NEVER_NS, Operation, Outcome
from tests.embedded.cache_load import KEYS
from tests.support.apps import App, cluster_settings, is_running, node_pid
from tests.support.cluster import BIN, must, run
from tests.support.polling import wait_until
from tests.support.releases import ROOT, check_out, create_at_level_3

pytestmark = pytest.mark.integration

_BEFORE = """
import sys
sys.path[:0] = {path!r}
from tests.embedded.cache_load import Load

def begin(name, loops, is_async):
    global load
    load = Load(name, db, loops, neumann.open(sys.argv[1], **json.loads(sys.argv[2])) if is_async else None)
    load.start()
"""
READS, WRITES = 60, 4
"""What each worker does before the test takes its next step."""
PATIENT = {"timeout_s": 60, "wait_s": 120}


class Workers(ExitStack):
    """Three workers of one store: one with threads, one with tasks, and one that only reads."""

    def __init__(self, root, source=ROOT, **settings):
        super().__init__()
        self.root, self.data, self.source, self.settings = root, root / "data", source, settings
        self.operations, self.cached = [], Counter()
        self.running = {}

    def begin(self):
        self.own = ("threads", "tasks", "reader")
        for name in self.own:
            self.open(name)
        for name in self.own:
            self.join(name)
        self.work()
        return self

    def open(self, name, data=None, source=None, **settings):
        before = _BEFORE.format(path=[str(source or self.source), str(ROOT)])
        app = App(data or self.data, before=before, **(settings or self.settings), **PATIENT)
        self.running[name] = self.enter_context(app)

    def join(self, name):
        self.running[name].opened()(f"begin({name!r}, {1 if name == 'reader' else 2}, {name == 'tasks'})")

    def leave(self, name):
        app = self.running.pop(name)
        app("load.stop()")
        for kind, key, invoked_ns, value, ended_ns, outcome, revision in app("load.history"):
            end = NEVER_NS if outcome == "unknown" else ended_ns, Outcome(outcome), revision
            call = len(self.operations), name, "", kind, key, invoked_ns, value
            self.operations.append(Operation(*call, 0, *end))

    def counts(self, name):
        return Counter(self.running[name]("load.counts()"))

    def advance(self, names, **least):
        """Wait until each of these workers has added this much to its counts."""
        before = {name: self.counts(name) for name in names}
        for name in names:
            goal = before[name] + Counter(least)
            wait_until(lambda name=name, goal=goal: self.counts(name) >= goal, f"{name} has {goal}", 120)
        return sum((self.counts(name) - before[name] for name in names), Counter())

    def write(self, names):
        for name in names:
            self.running[name]("load.begin_writes()")
        self.advance(names, writes=WRITES)

    def work(self, *, is_cached=True):
        """All write and read for a while."""
        self.write([name for name in self.running if name != "reader"])
        if is_cached:
            self.advance(self.own, hits=1)
            self.cached += self.advance(self.own, reads=READS)
        else:
            self.advance(self.own, reads=READS)

    def rest(self):
        """End the writes, and let the caches fill."""
        for app in self.running.values():
            app("load.end_writes()")
        self.advance(self.running, reads=READS)

    def kill_node(self):
        os.kill(wait_until(lambda: node_pid(self.data), "the lock has a process id"), signal.SIGKILL)

    def admin(self, *words):
        return [BIN / "neumann-admin", *words, "--data-dir", self.data]

    def check(self):
        for app in self.running.values():  # a cluster keeps its quorum until all calls have ended
            app("load.pause()")
        for name in list(self.running):
            self.leave(name)
        for key in KEYS:
            check_key([one for one in self.operations if one.key == key])
        assert self.cached["hits"] > self.cached["reads"] / 2 > 0, self.cached


@contextmanager
def suspended(*pids):
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def kills(workers, rounds=1):
    for _ in range(rounds):
        workers.kill_node()
        workers.work()
        workers.rest()
        workers.kill_node()
        workers.work()


def expiry(workers):
    workers.rest()
    workers.running["threads"]("load.put_expiring('a', 0.3)")
    workers.advance(workers.own, reads=READS)
    workers.work()


def own_writes(workers, writers=("threads", "tasks")):
    """Each writer is alone for a while, so its cache serves the rows of its own writes."""
    workers.rest()
    for name in writers:
        workers.write([name])
        workers.advance([name], own_hits=1)
        workers.rest()
        for key in KEYS:
            workers.running[name](f"load.race({key!r})")
            workers.running[name](f"load.put_if_absent({key!r})")
        workers.rest()
    workers.work()


def takeover(workers):
    """The later `open` wins, and the node process of release 0.3.0 has no page."""
    (workers.root / "old").mkdir()
    old = check_out(workers.root / "old", "0.3.0")
    workers.rest()
    workers.open("old", source=old.directory)
    workers.join("old")
    workers.work(is_cached=False)
    assert not workers.advance(workers.own, reads=READS)["hits"]
    workers.leave("old")
    workers.work()


def growth(workers, members):
    """The first node is suspended at the end, so it can't apply what the others commit."""
    for name in "bc":
        must(workers.admin("member-add", f"{name}={members[name]['listen']}"))
    for name in "bc":
        workers.open(name, workers.root / name, **members[name])
    for name in "bc":
        workers.join(name)
    workers.work(is_cached=False)
    wait_until(lambda: not run(workers.admin("leader-transfer", "--to", "b")).code, "b leads", 120)
    workers.work(is_cached=False)
    workers.rest()
    with suspended(node_pid(workers.data)):
        workers.write(["b", "c"])
    workers.work(is_cached=False)


def restore(workers):
    """The workers sleep through it with full caches. Nothing is lost, so it is one history."""
    workers.rest()
    workers.running["threads"]("db.wait_protected(120)")
    with suspended(*(app.process.pid for app in workers.running.values())):
        for app in workers.running.values():  # or one of its threads might still start a node process
            os.waitid(os.P_PID, app.process.pid, os.WSTOPPED)
        workers.kill_node()
        wait_until(lambda: not is_running(workers.data), "the node process has ended")
        neumann.Repository(workers.settings["protect"]).restore(workers.data, until="latest")
        workers.open("new")
        workers.join("new")
        workers.write(["new"])
    workers.advance(workers.own, errors=1)
    for name in workers.own:
        workers.running[name]("load.stop() or load.start()")
    workers.work()


def run_faults(root, *faults, source=ROOT):
    with Workers(root, source, shared=True) as workers:
        workers.begin()
        for fault in faults:
            fault(workers)
        workers.check()


def run_growth(root, source=ROOT):
    members = cluster_settings("a", "b", "c")
    with Workers(root, source, node_id="a", listen=members["a"]["listen"]) as workers:
        growth(workers.begin(), members)
        workers.check()


def test_kills_expiry_and_a_takeover_by_an_earlier_release(tmp_path):
    create_at_level_3(tmp_path / "data")
    run_faults(tmp_path, kills, expiry, takeover)


def test_a_writers_own_rows(tmp_path):
    run_faults(tmp_path, own_writes, kills, own_writes)


def test_a_restore(tmp_path):
    (tmp_path / "repository").mkdir()
    with Workers(tmp_path, protect=tmp_path / "repository") as workers:
        restore(workers.begin())
        workers.check()


def test_growth_into_a_cluster_and_writes_on_another_leader(tmp_path):
    run_growth(tmp_path)


@pytest.mark.release
@pytest.mark.timeout(1800)
def test_many_kills(tmp_path):
    run_faults(tmp_path, lambda workers: kills(workers, 10))


def run_own_writes(writer):
    return lambda root, source: run_faults(root, lambda one: own_writes(one, [writer]), source=source)


_PLANTED = {
    "no slot update": (
        "node/replica/applier.py",
        "page.note(commands or (), index, header.time_ns)",
        "pass",
        run_faults,
    ),
    "no connection poll": (
        "client/row_cache.py",
        "if not page.is_connected():",
        "if False:",
        lambda root, source: run_faults(root, kills, source=source),
    ),
    **{
        f"stamp of a refused write, {writer}": (
            "format/change_page.py",
            "if outcome or not 0 <=",
            "if not 0 <=",
            run_own_writes(writer),
        )
        for writer in ("threads", "tasks")
    },
    "one stamp for a whole frame": (
        "format/change_page.py",
        "return index, outcome, first_stamp + index - first_index, time_ns",
        "return index, outcome, first_stamp + count - 1, time_ns",
        run_own_writes("tasks"),
    ),
    "odd after growth": (
        "node/replica/replica.py",
        "self.reads_alone and not self.config.node.others",
        "self.reads_alone or self.page._words[0] % 2 == 1",
        run_growth,
    ),
}


def test_each_planted_bug_still_applies():
    for bug, (name, correct, _, _) in _PLANTED.items():
        assert (ROOT / "neumann" / name).read_text().count(correct) == 1, bug


@pytest.mark.release("planted")
@pytest.mark.parametrize("bug", _PLANTED)
def test_a_planted_bug_is_found(tmp_path, bug):
    name, correct, planted, scenario = _PLANTED[bug]
    shutil.copytree(ROOT / "neumann", tmp_path / "source/neumann")
    path = tmp_path / "source/neumann" / name
    path.write_text(path.read_text().replace(correct, planted))
    with pytest.raises(Illegal, match=r"no place for|phantom"):
        scenario(tmp_path, source=tmp_path / "source")
