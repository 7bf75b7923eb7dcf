"""No command, and no remedy of a refused start, discards the writes of a store that is running.

The tests run in virtual time, with the application of simulated_app.py.
"""

import asyncio
import errno
import re
from random import Random
from types import SimpleNamespace

import pytest

from neumann.backup.archive.targets import LATEST
from neumann.backup.files import retire, writer_record
from neumann.backup.files.access import open_repository
from neumann.backup.files.writer_record import SILENCE_S
from neumann.backup.restore.destination import Destination
from neumann.backup.restore.notes import warnings_in
from neumann.backup.restore.plan import Request
from neumann.backup.restore.prepare import planned_restore
from neumann.embedded.options import NODE_ID, config_of
from neumann.env import local
from neumann.env.files import write_durable
from neumann.env.place import Place
from neumann.errors import InUse, RefusedByState, WrongHistory
from neumann.node.lifecycle.admission import Admission
from neumann.node.protection.one_writer import WriterGuard
from tests.campaigns.instances.blocking import PausingThread, in_worker, pause
from tests.campaigns.instances.bucket import DATA_DIR
from tests.embedded.simulated_app import simulated
from tests.sim.disk import SimDisk
from tests.support.memory_backend import Storage

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def _virtual_sleep(monkeypatch):
    monkeypatch.setattr(writer_record, "sleep", pause)
    monkeypatch.setattr(retire, "sleep", pause)


async def run_retire(app, timeline, confirm=None):
    """Retire a timeline as an operator does, while the instances keep running."""
    env = app.bucket.file_env(SimDisk(), app.bucket.clock, Storage(app.bucket.objects), Random(0))
    repository = open_repository(env, app.bucket.location, "")
    operator = asyncio.get_running_loop().process("operator")
    now_ns = app.bucket.clock.wall_ns()
    await in_worker(operator, lambda: retire.retire(repository, [timeline], now_ns, confirm=confirm))


async def plan_restore(app, timeline, *, dry_run=False, make_latest=False, **destination_fields):
    """Plan a restore of `latest` on the first machine, and return its warnings."""
    env = app.bucket.file_env(app.machine.disk, app.bucket.clock, Storage(app.bucket.objects), Random(0))
    repository = open_repository(env, app.bucket.location, "")
    request = Request(LATEST, timeline=timeline)
    fields = {"data_dir": DATA_DIR, "protect": app.bucket.location, **destination_fields}
    destination = Destination(node_id=NODE_ID, address="", segment_bytes=4096, **fields)

    def plan():
        with planned_restore(
            env, request, destination, repository, dry_run=dry_run, make_latest=make_latest
        ) as planned:
            return warnings_in(planned.notes)

    return await in_worker(asyncio.get_running_loop().process("operator"), plan)


async def moved_store(app):
    """Let the store run on one machine and then on another. Return the old timeline and the new instance."""
    old = await app.open("old")
    assert await old.close() is None
    old.end()

    production = await app.open("new", machine=app.other)
    assert await production.wait_protected(30) is None
    return old.timeline, production


async def refusal_of_old_machine(app, *, may_replace=False):
    """Return the error with which the first machine's start is refused."""
    machine = app.machine
    process = machine.power_on()
    link = Storage(app.bucket.objects)
    files = SimpleNamespace(
        file_env=lambda: app.bucket.file_env(machine.disk, machine.clock, link, Random(0)),
        io_thread=lambda name: PausingThread(process),
        place=lambda data_dir: Place(machine.name, machine.name),
    )
    config = config_of(DATA_DIR, NODE_ID, {"protect": app.bucket.location})

    with pytest.raises((RefusedByState, WrongHistory)) as refused:
        await process.call(
            Admission(files, config, may_replace=may_replace).admit(WriterGuard(files, config))
        )
    process.kill()
    return refused.value


@pytest.mark.parametrize("directory", ["outdated", "original of a copy", "with an unsent write"])
@simulated
async def test_a_refused_start_prints_commands_only_if_the_store_runs_nowhere(app, directory):
    """Bug: it printed commands that retired or forked running production."""
    old = await app.open_idle("old")
    has_conflict = directory == "with an unsent write"
    if has_conflict:
        old.link.is_down = True
        await old.put("unsent", 0)
    else:
        assert await old.close() is None
    old.end()
    if directory == "original of a copy":
        app.other.disk = app.machine.disk.fork()
    production = await app.open("new", machine=app.other)
    assert await production.wait_protected(30) is None

    beside_production = await refusal_of_old_machine(app, may_replace=has_conflict)
    assert f"running on {production.name}" in beside_production.remedy
    assert "neumann-admin" not in str(beside_production)

    # After a crash of production, the operator has the choice. The first command discards nothing.
    production.end()
    after_a_crash = await refusal_of_old_machine(app, may_replace=has_conflict)
    commands = re.findall(r"neumann-admin (\S+)", after_a_crash.remedy)
    assert commands[0] == ("diff" if has_conflict else "restore")
    assert commands[-1] in ("timeline-retire", "init-cluster")


@simulated
async def test_a_timeline_is_retired_only_once_its_instance_is_dead(app):
    """Bug: `latest` lost the rows of running production, which the old machine later replaced."""
    _, production = await moved_store(app)

    with pytest.raises(RefusedByState, match=production.name):
        await run_retire(app, production.timeline)
    assert app.bucket.latest().rows == {"old", "new"}

    production.end()
    await run_retire(app, production.timeline)
    assert app.bucket.latest().rows == {"old"}


@simulated
async def test_another_timeline_is_retired_without_disturbing_the_running_instance(app):
    old_timeline, production = await moved_store(app)
    asked = []

    await run_retire(app, old_timeline, confirm=asked.append)

    assert [retirement.holder.host for retirement in asked] == [production.name]
    # After the question of a start, an outage would stop it.
    production.link.is_down = True
    await asyncio.sleep(2 * SILENCE_S)
    await production.put("in the outage", 0)


@simulated
async def test_an_answer_without_a_timeline_refuses_nothing(app, monkeypatch):
    _, production = await moved_store(app)
    replace = writer_record.replace

    def replace_as_the_last_release(backend, old, record):
        return replace(backend, old, record._replace(timeline=""))

    monkeypatch.setattr(writer_record, "replace", replace_as_the_last_release)
    await asyncio.sleep(30)  # Its first backup is done, so its log no longer grows.
    await plan_restore(app, production.timeline)
    asked = []
    await run_retire(app, production.timeline, confirm=asked.append)

    assert [retirement.holder.host for retirement in asked] == [production.name]
    assert app.bucket.latest().rows == {"old"}


@simulated
async def test_an_instance_that_starts_while_the_operator_is_asked_keeps_its_timeline(app):
    _, production = await moved_store(app)
    assert await production.close() is None
    production.end()

    retiring = asyncio.ensure_future(run_retire(app, production.timeline, confirm=lambda _: pause(SILENCE_S)))
    await asyncio.sleep(1)
    await app.open(machine=app.other)

    with pytest.raises(RefusedByState):
        await retiring


@pytest.mark.parametrize("is_configured", [True, False])
@simulated
async def test_a_side_is_restored_only_once_the_store_runs_nowhere(app, is_configured):
    """Bug: a conflict's printed restore, pasted later, took `latest` from the successor."""
    old_timeline, production = await moved_store(app)
    write_durable(app.machine.disk, local.protection_notes(DATA_DIR)[0], b"")
    protect = app.bucket.location if is_configured else ""

    with pytest.raises(InUse, match=production.name):
        await plan_restore(app, old_timeline, protect=protect)

    production.end()
    assert await plan_restore(app, old_timeline, protect=protect) == []


@simulated
async def test_no_other_restore_asks_the_holder(app, monkeypatch):
    old_timeline, _ = await moved_store(app)
    monkeypatch.setattr(writer_record, "find_holder", lambda backend: pytest.fail("it has asked"))

    await plan_restore(app, "")
    await plan_restore(app, old_timeline, dry_run=True)
    await plan_restore(app, old_timeline, make_latest=True)
    await plan_restore(app, old_timeline, to="/copy")
    await plan_restore(app, old_timeline, as_new_cluster=True)
    await plan_restore(app, old_timeline, protect="/another-repository")
    await plan_restore(app, old_timeline, data_dir="/copy", protect="")


@simulated
async def test_a_side_is_restored_with_read_only_access(app, monkeypatch):
    old_timeline, production = await moved_store(app)
    production.end()

    def deny(backend, old, record):
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(writer_record, "replace", deny)
    assert len(await plan_restore(app, old_timeline)) == 1
