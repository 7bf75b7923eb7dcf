"""neumann.sync: the store without asyncio, on a real directory and against a real server."""

from __future__ import annotations

import asyncio
import inspect
import subprocess
import sys
import threading
from collections.abc import Iterator
from itertools import islice, product
from pathlib import Path

import pytest

import neumann
import neumann.sync
from neumann.config import reader
from neumann.errors import BadInput, ConditionFailed, ConfigError, InUse, TooLarge, Unavailable
from neumann.sync import Check, Delete, Put, Store
from tests.support.cluster import Cluster


@pytest.fixture(scope="module", params=["open", "connect"])
def store(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    """The embedded store and the client; every test runs on both."""
    root = tmp_path_factory.mktemp(request.param)
    if request.param == "open":
        with neumann.sync.open(str(root / "data")) as opened:
            yield opened
        return
    with Cluster(root, ids=("n1",)) as cluster:
        cluster.start("--bootstrap")
        with neumann.sync.connect(cluster.contact) as connected:
            yield connected


def test_it_has_every_method_of_the_store_with_the_same_parameters() -> None:
    for name, method in inspect.getmembers(neumann.Store, inspect.isfunction):
        if not name.startswith("_"):
            mirrored = inspect.signature(getattr(Store, name)).parameters.values()
            if name in ("transact", "lead"):  # its function has no await either
                assert [p.name for p in mirrored] == list(inspect.signature(method).parameters)
                continue
            assert [str(p) for p in mirrored] == [
                str(p) for p in inspect.signature(method).parameters.values()
            ]


def test_rows(store: Store) -> None:
    revision = store.put("rows", "berlin", {"population": 3_426_354}, if_absent=True)
    row = store.get("rows", "berlin")
    assert row is not None
    assert (row.key, row.value, row.revision) == ("berlin", {"population": 3_426_354}, revision)
    with pytest.raises(ConditionFailed):
        store.put("rows", "berlin", 1, if_absent=True)
    assert store.delete("rows", "berlin", if_revision=revision) > revision
    assert store.get("rows", "berlin", stale=True) is None


def test_a_batch_is_all_or_nothing(store: Store) -> None:
    store.batch([Put("batch", "a", 1), Put("batch", "b", 2), Check("batch", "c", if_absent=True)])
    with pytest.raises(ConditionFailed):
        store.batch([Delete("batch", "a"), Check("batch", "c", if_revision=1)])
    assert [row.key for row in store.scan("batch")] == ["a", "b"]


@pytest.mark.parametrize("mib", [5, 20, 40])
def test_what_is_above_the_limit_is_refused_at_once(store: Store, mib: int) -> None:
    """A client sent 40 MiB again and again, and its other calls waited meanwhile."""
    large = b"x" * (mib << 20)
    with pytest.raises(TooLarge):
        store.put("large", "a", large)
    with pytest.raises(TooLarge):
        store.batch([Put("large", f"{n}", large[: 1 << 20]) for n in range(mib + 4)])
    if mib == 40 and isinstance(store._store, neumann.Client):
        with pytest.raises(TooLarge):
            store.query("SELECT ?", (large,))
    assert store.get("large", "a") is None


def test_a_scan_is_an_iterator_over_many_pages(store: Store) -> None:
    for first in range(0, 2500, 500):
        store.batch([Put("scan", f"{n:04}", n) for n in range(first, first + 500)])
    assert [row.value for row in store.scan("scan")] == list(range(2500))
    assert [row.value for row in store.scan("scan", reverse=True, limit=2)] == [2499, 2498]
    assert [row.value for row in store.scan("scan", prefix="00", start="0098")] == [98, 99]
    begun = store.scan("scan")
    assert [row.value for row in islice(begun, 3)] == [0, 1, 2]
    del begun
    assert store.get("scan", "0000") is not None


def test_a_scan_with_a_limit_goes_on_behind_a_page_that_its_bytes_ended(store: Store) -> None:
    """A page ends after a few megabytes, so it may have fewer rows than were asked for."""
    for n in range(12):
        store.put("large", f"{n:02}", f"{n:02}" + "x" * 1_000_000)
    values = [row.value for row in store.scan("large", limit=11)]
    assert [value[:2] for value in values] == [f"{n:02}" for n in range(11)]


def test_every_bound_of_a_scan_counts(store: Store) -> None:
    keys = ["a", "b", "ba", "bb", "bba", "bc", "c"]
    store.batch([Put("bounds", key, key) for key in keys])
    for start, stop, prefix in product(("", "ba", "bb", "c"), ("", "b", "bb", "bc"), ("", "a", "b", "bb")):
        wanted = [k for k in keys if k >= start and (not stop or k < stop) and k.startswith(prefix)]
        given = {"start": start, "stop": stop, "prefix": prefix}
        assert [row.key for row in store.scan("bounds", **given)] == wanted, given
        assert [row.key for row in store.scan("bounds", **given, reverse=True)] == wanted[::-1], given


def test_a_condition_that_fails_is_named(store: Store) -> None:
    revision = store.put("c", "a", 1)
    with pytest.raises(ConditionFailed, match="c/a, if_absent: "):
        store.put("c", "a", 2, if_absent=True)
    with pytest.raises(ConditionFailed, match="c/a, if_revision 1: "):
        store.delete("c", "a", if_revision=1)
    batch = [Check("c", "a", if_revision=revision), Put("c", "b", 1, if_absent=True), Delete("c", "x", 7)]
    with pytest.raises(ConditionFailed, match="c/x, if_revision 7: ") as failed:
        store.batch(batch)
    assert failed.value.detail == {"table": "c", "key": "x"}


def test_an_update_makes_the_new_value_of_the_old_one(store: Store) -> None:
    assert store.update("updated", "n", lambda old: [old]) == [None]
    assert store.update("updated", "n", lambda old: [old]) == [[None]]
    assert (row := store.get("updated", "n")) is not None and row.value == [[None]]
    with pytest.raises(ZeroDivisionError):
        store.update("updated", "n", lambda old: 1 / 0)
    with pytest.raises(BadInput, match="updated/n") as refused:
        store.update("updated", "n", lambda old: old.append(1))
    assert refused.value.remedy and store.get("updated", "n") == row
    with pytest.raises(BadInput):
        store.update("updated", "n", lambda old: store.update("updated", "n", str))
    assert store.get("updated", "n") == row


def test_a_hundred_tasks_count_together(store: Store) -> None:
    """Each tried again at once when another was faster: 4,950 tries in vain."""
    tries = list[int]()

    def count(old: int | None) -> int:
        tries.append(1)
        return (old or 0) + 1

    async def count_together() -> list[int]:
        return await asyncio.gather(*(store._store.update("counted", "n", count) for _ in range(100)))

    assert sorted(store._run(count_together())) == list(range(1, 101))
    assert len(tries) < 300


async def test_updates_of_several_programs_lose_nothing(tmp_path: Path) -> None:
    with Cluster(tmp_path, ids=("n1",)) as cluster:
        cluster.start("--bootstrap")
        async with neumann.connect(cluster.contact) as one, neumann.connect(cluster.contact) as other:
            counting = [db.update("t", "n", lambda old: (old or 0) + 1) for db in (one, other) * 20]
            assert sorted(await asyncio.gather(*counting)) == list(range(1, 41))


def test_all_rows_are_deleted_in_batches(store: Store) -> None:
    store.batch([Put("emptied", f"{name}/{n:04}", n) for name in "ab" for n in range(1100)])
    store.put("emptied behind it", "k", 1)
    progress = list[int]()
    assert store.delete_all("emptied", prefix="a/", progress=progress.append) == 1100 == progress[-1]
    assert len(progress) == 2 and progress[0] < 1100
    assert next(store.scan("emptied")).key == "b/0000"
    assert store.delete_all("emptied") == 1100
    assert store.delete_all("emptied") == 0 and "emptied" not in store.tables()
    assert store.get("emptied behind it", "k") is not None


def test_all_rows_are_deleted_where_a_batch_is_small(tmp_path: Path) -> None:
    with neumann.sync.open(str(tmp_path / "data"), batch_rows_max=3) as db:
        for number in range(10):
            db.put("t", f"{number}", number)
        assert db.delete_all("t") == 10
        assert list(db.scan("t")) == []


def test_tables(store: Store) -> None:
    store.put("named", "a", 1)
    assert "named" in store.tables(stale=True)


def test_a_query(store: Store) -> None:
    store.put("queried", "a", {"n": 41})
    assert store.query("SELECT n + ? FROM queried", (1,)).rows == [(42,)]


def test_a_snapshot_and_a_restore_point(store: Store) -> None:
    assert store.snapshot()["index"] > 0
    assert store.restore_point("before")["index"] > 0
    with pytest.raises(BadInput):
        store.restore_point("")


def test_threads_share_a_store(store: Store) -> None:
    def write(name: str) -> None:
        for number in range(20):
            store.put("threads", f"{name}{number}", number)

    threads = [threading.Thread(target=write, args=(name,)) for name in "abcd"]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sum(1 for _ in store.scan("threads")) == 80


def test_what_was_written_is_there_after_the_end(tmp_path: Path) -> None:
    with neumann.sync.open(str(tmp_path / "data")) as db:
        db.put("t", "k", "v")
        with pytest.raises(InUse), neumann.sync.open(str(tmp_path / "data"), batch_rows_max=3):
            pass
    with pytest.raises(Unavailable, match="not open"):
        db.get("t", "k")
    db.close()
    with neumann.sync.open(str(tmp_path / "data")) as db:
        assert (row := db.get("t", "k")) is not None and row.value == "v"


def test_a_new_store_is_small(tmp_path: Path) -> None:
    """Each store reserved 64 MiB for its log: thirty tests with a store each filled /tmp, and took a second
    each."""
    with neumann.sync.open(str(tmp_path / "data")) as db:
        db.put("t", "k", "v")
        files = [file.stat() for file in (tmp_path / "data").rglob("*") if file.is_file()]
        assert sum(file.st_blocks * 512 for file in files) <= 100 * 1024


def test_settings_of_an_embedded_store(tmp_path: Path) -> None:
    """Bug: there were none, so nobody could open the directory of a server."""
    data = str(tmp_path / "data")
    with neumann.sync.open(data, node_id="n1", value_bytes_max="1 KiB") as db:
        db.put("t", "k", b"x" * 1000)
        with pytest.raises(TooLarge):
            db.put("t", "k", b"x" * 1100)
    with pytest.raises(Unavailable, match="'n1'"), neumann.sync.open(data):
        pass
    with neumann.sync.open(data, node_id="n1") as db:
        assert db.get("t", "k") is not None
    with pytest.raises(ConfigError) as unknown:
        neumann.sync.open(data, value_byte_max=1)
    assert "value_bytes_max" in unknown.value.remedy
    with pytest.raises(ConfigError, match="value_bytes_max"):
        neumann.sync.open(data, value_bytes_max="many")


def test_no_setting_is_in_two_sections() -> None:
    keys = [key for section in reader._OF_A_STORE for key in reader._KEYS[section]]
    assert len(keys) == len(set(keys))


def test_a_failed_open_leaves_no_thread_behind(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    before = threading.active_count()
    with pytest.raises((neumann.NeumannError, OSError)), neumann.sync.open(str(tmp_path / "file")):
        pass
    with pytest.raises(Unavailable), neumann.sync.connect("127.0.0.1:1", timeout_s=0.2):
        pass
    assert threading.active_count() == before


IN_A_CHILD = """
import os, signal, sys, threading, warnings
import neumann.sync
from neumann.errors import NeumannError

warnings.filterwarnings("ignore", ".* is multi-threaded")  # since 3.12, of every fork beside a thread
kind, where = sys.argv[1:]
make = {"open": lambda: neumann.sync.open(where), "connect": lambda: neumann.sync.connect(where, timeout_s=3)}
with make[kind]() as db:
    db.put("t", "parent", 1)
    if (child := os.fork()) == 0:
        signal.alarm(20)
        try:
            db.put("t", "child", 2)
            print("written", flush=True)
        except NeumannError as error:
            print(error.code, error.message, flush=True)
        db.close()
        if kind == "connect":
            sys.exit()
        signal.pause()
    if kind == "open":
        os.kill(os.getpid(), signal.SIGKILL)
    assert os.waitpid(child, 0)[1] == 0
    db.put("t", "parent", 3)
    print([row.key for row in db.scan("t")])
"""


def test_a_client_works_in_a_forked_child(tmp_path: Path) -> None:
    """Bug: each call in the child hung, past its timeout_s."""
    with Cluster(tmp_path, ids=("n1",)) as cluster:
        cluster.start("--bootstrap")
        ran = subprocess.run(
            [sys.executable, "-c", IN_A_CHILD, "connect", cluster.contact],
            capture_output=True,
            text=True,
            timeout=30,
        )
    assert (ran.stdout, ran.stderr) == ("written\n['child', 'parent']\n", "")


def test_an_embedded_store_reports_that_it_belongs_to_the_parent(tmp_path: Path) -> None:
    """Bug: each call in the child hung, and the child kept the directory's lock after the parent's end."""
    command = [sys.executable, "-c", IN_A_CHILD, "open", str(tmp_path / "data")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdout is not None
        assert "opened in another event loop, or before a fork" in parent.stdout.readline()
        parent.wait(20)  # the child lives on until its alarm
        with neumann.sync.open(str(tmp_path / "data")) as db:
            assert [row.key for row in db.scan("t")] == ["parent"]


def test_a_client_works_in_another_event_loop(tmp_path: Path) -> None:
    """Bug: the second asyncio.run used connections of the first one, whose loop was closed."""
    with Cluster(tmp_path, ids=("n1",)) as cluster:
        cluster.start("--bootstrap")
        client = neumann.connect(cluster.contact, timeout_s=5)

        async def use() -> None:
            async with client as db:
                await db.put("t", "k", 1)

        asyncio.run(use())
        asyncio.run(use())
        assert len(client._contacts) == 1
