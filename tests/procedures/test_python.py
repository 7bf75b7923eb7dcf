"""The Python interfaces work as the guides describe them, against a cluster of real processes.

The tests run the guides' code blocks and docs/examples, and check what happens to clients when the leader
fails or the cluster is restored. They share one cluster, except for the test that restores it.
"""

import asyncio
import re
import shlex
import signal
import sys
from collections.abc import Iterator
from contextlib import aclosing
from pathlib import Path

import pytest

import neumann
import neumann.sync
from neumann.errors import ConditionFailed, NeumannError, TimelineChanged, WrongHistory
from tests.support.cluster import BIN, Cluster, must
from tests.support.pages import DOCS, blocks
from tests.support.site import dialogue, pattern
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration

ROOT = DOCS.parent
PRINTED_ADDRESSES = "h1:7878,h2:7878,h3:7878"
TOPICS = ("python", "transactions", "queues", "watches-and-locks")
GUIDES = [DOCS / f"guides/{topic}.md" for topic in TOPICS]
"""Those that have whole programs. test_pycon.py runs the examples with a prompt."""
EXAMPLES = sorted(set((DOCS / "examples").glob("*.py")) - {DOCS / "examples/raft.py"})
"""Those that use a store. tests/raft/test_example.py runs the other one."""


def run_cluster(root: Path) -> Iterator[Cluster]:
    raft = {"heartbeat_ms": 50, "election_timeout_ms": 250}
    with Cluster(root, sections={"raft": raft}) as running:
        running.start("--bootstrap")
        running.wait_voters(3)
        yield running


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three voters that elect quickly. A test that kills one restarts it."""
    yield from run_cluster(tmp_path_factory.mktemp("cluster"))


@pytest.fixture
def disposable_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster like `cluster`, for a test that does not leave three voters behind."""
    yield from run_cluster(tmp_path_factory.mktemp("disposable"))


@pytest.mark.release("procedures")
async def test_a_watcher_and_a_reader_leave_a_leader_that_is_silent(cluster):
    """Bug: a dead machine closes no connection, so clients waited until `timeout_s`, and then failed."""
    leader = cluster.leader()
    watcher, reader, writer = (
        neumann.connect(cluster.contact, timeout_s=20, **cluster.access) for _ in range(3)
    )

    async with watcher, reader, writer:
        since = await writer.put("silent", "before", 1)
        leader.process.send(signal.SIGSTOP)
        try:
            async with aclosing(watcher.watch("silent", since=since)) as changes:
                change, row, _ = await asyncio.gather(
                    anext(changes), reader.get("silent", "before"), writer.put("silent", "after", 2)
                )
        finally:
            leader.process.send(signal.SIGCONT)

    assert (change.key, row.value) == ("after", 1)
    cluster.wait_serving()


@pytest.mark.costly("the README's examples")
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "page", [*in_release("procedures", GUIDES), ROOT / "README.md"], ids=lambda page: page.name
)
def test_the_blocks(page: Path, cluster: Cluster, tmp_path: Path) -> None:
    """A reader runs one block alone, or all of them in one directory, and then runs them again."""
    programs = [
        block.text.replace(PRINTED_ADDRESSES, cluster.contact)
        for block in blocks(page)
        if block.language == "python"
    ]
    assert programs
    runs_alone = [(tmp_path / str(number), program) for number, program in enumerate(programs[1:])]
    runs_together = [(tmp_path, program) for program in 2 * programs]  # The first of these also runs alone.

    for directory, program in runs_alone + runs_together:
        assert "h1:" not in program
        directory.mkdir(exist_ok=True)
        must(["env", "-C", directory, sys.executable, "-W", "error", "-c", program])


@pytest.mark.release("procedures")
@pytest.mark.parametrize("topic", ["sql", "queues"])
def test_the_commands_read_the_store_of_the_examples(topic: str, tmp_path: Path) -> None:
    page = DOCS / f"guides/{topic}.md"
    must(
        ["env", "-C", tmp_path, sys.executable, "-m", "tests.support.pycon", page], {"PYTHONPATH": str(ROOT)}
    )
    commands = [typed for block in blocks(page) if block.language == "console" for typed in dialogue(block)]
    assert commands

    for typed in commands:
        program, *arguments = shlex.split(typed.command)
        output = must(["env", "-C", tmp_path, BIN / program, *arguments])
        assert pattern(typed.printed).fullmatch(output), output


@pytest.mark.release("procedures")
@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.name)
def test_example(path: Path, cluster: Cluster, tmp_path: Path) -> None:
    usage = re.search(
        rf"^python docs/examples/{path.name} (DIRECTORY|HOST:PORT)", path.read_text(), re.MULTILINE
    )
    assert usage is not None, "an example says how it is run"
    argument = tmp_path / "data" if usage[1] == "DIRECTORY" else cluster.contact

    output = must([sys.executable, "-W", "error", path, argument])

    expected = {
        "indexes.py": "owners of one address: 1\naddress is free again: True\n",
        "exactly_once.py": "done now: True\ndone now: False\n[('ann', 60), ('bob', 40)]\n",
    }
    assert output.endswith(expected.get(path.name, ""))
    assert output
    assert must([sys.executable, "-W", "error", path, argument])  # It also runs on the data of its first run.


async def test_a_client_follows_the_leader(cluster: Cluster) -> None:
    """Requests in flight are retried. A write whose connection broke after it was sent is applied once."""
    async with neumann.connect(cluster.contact) as db:
        await db.put("followed", "before", 1)
        leader = cluster.leader()

        # Kill the leader while twenty writes and twenty reads are in flight.
        writing = [asyncio.create_task(db.put("followed", f"k{n}", n)) for n in range(20)]
        reading = [asyncio.create_task(db.get("followed", "before")) for _ in range(20)]
        await asyncio.sleep(0)
        leader.kill()

        rows = await asyncio.gather(*reading)
        for row in rows:
            assert row is not None
            assert row.value == 1

        # Each row has the revision that its put returned, so no put was applied again.
        revisions = dict(enumerate(await asyncio.gather(*writing)))
        assert await db.put("followed", "after", 1) > 0
        scanned = {row.key: row.revision async for row in db.scan("followed", prefix="k")}
        assert scanned == {f"k{n}": revision for n, revision in revisions.items()}

    leader.start("--bootstrap")
    cluster.wait_serving()


@pytest.mark.release("procedures")
async def test_every_acknowledged_increment_counts_once(cluster: Cluster) -> None:
    """Bug 32 of other stores: the leader dies between commit and reply, and the client tries again.

    Its command is then applied twice, or reported as failed although it was applied. Here each client adds
    one if the row is still the one that it read, so the counters must add up to the number of successes.
    """
    kills = 3
    is_over = False

    async def keep_incrementing(key: str) -> int:
        """Increment the key until the test is over, and return the number of acknowledged increments."""
        increments = 0
        async with neumann.connect(cluster.contact, timeout_s=30.0) as db:
            while not is_over:
                row = await db.get("counted", key)
                try:
                    if row is None:
                        await db.put("counted", key, 1, if_absent=True)
                    else:
                        await db.put("counted", key, row.value + 1, if_revision=row.revision)
                except ConditionFailed:
                    continue
                increments += 1
        return increments

    # Eight clients compete for four counters, while the leader is killed repeatedly.
    counting = [asyncio.create_task(keep_incrementing(f"c{n % 4}")) for n in range(8)]
    for _ in range(kills):
        await asyncio.sleep(0.5)
        leader = await asyncio.to_thread(cluster.leader)
        leader.kill()
        await asyncio.sleep(1.0)
        leader.start("--bootstrap")
        await asyncio.to_thread(cluster.wait_serving)
    is_over = True
    increments = await asyncio.gather(*counting)

    async with neumann.connect(cluster.contact) as db:
        total = sum([row.value async for row in db.scan("counted")])
    assert total == sum(increments)
    assert total > 50, "the clients made progress"


@pytest.mark.release("procedures")
def test_a_client_does_not_follow_a_restore(disposable_cluster: Cluster, tmp_path: Path) -> None:
    """A connected client refuses a restored cluster, and a different one. A new client works."""
    cluster = disposable_cluster
    with (
        neumann.sync.connect(cluster.contact) as db,
        neumann.sync.connect(cluster.contact) as idle_client,
    ):
        db.put("restored", "k", 1)
        first = cluster["n1"]
        assert first.request("GET", "/kv/restored/k").body == 1  # the majority may have been the other two

        # Restore the cluster to a new timeline.
        cluster.stop()
        first.must_admin("init-cluster", "--bootstrap", "--new-timeline", "--yes")
        first.start("--bootstrap")
        cluster.wait_serving()
        for _ in range(2):
            with pytest.raises(TimelineChanged):
                db.get("restored", "k")
        with neumann.sync.connect(first.address) as new_client:
            row = new_client.get("restored", "k")
            assert row is not None
            assert row.value == 1

        # Replace it by a new, empty cluster at the same address.
        first.stop()
        must(["mv", first.data, tmp_path])
        must(["mkdir", first.data])
        first.must_admin("init-cluster", "--bootstrap", "--allow-empty")
        first.start("--bootstrap")
        cluster.wait_serving()
        with pytest.raises(WrongHistory) as refused:
            idle_client.get("restored", "k")
        assert type(refused.value) is WrongHistory, "not a subclass"


def test_the_errors_in_the_guides_table_exist() -> None:
    table = (DOCS / "guides/python.md").read_text().partition("## What can go wrong")[2]
    named = set(re.findall(r"`([A-Z][A-Za-z]+)`", table))
    assert {"OutcomeUnknown", "TimelineChanged"} <= named
    assert named <= {cls.__name__ for cls in _class_and_subclasses(NeumannError)}


def _class_and_subclasses(base: type[NeumannError]) -> Iterator[type[NeumannError]]:
    yield base
    for subclass in base.__subclasses__():
        yield from _class_and_subclasses(subclass)
