"""The example services outlast the sequences of the platforms in docs/guides/rolling-deployments.md.

`Platform` (rollout.py) plays them in real time. test_rollout.py has the plain sequence of Kubernetes.
"""

import contextlib
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

import neumann.sync
from neumann.errors import NeumannError, WrongHistory
from tests.embedded.rollout import PATIENCE_S, SERVICES, Platform
from tests.embedded.web_instance import Instance
from tests.support.overlap import frozen_with_unsent_writes
from tests.support.polling import wait_until
from tests.support.repositories import created

pytestmark = pytest.mark.release("procedures")

# Each example with a job that notes its steps in a cart, and ends a second after the file `sigterm` appears.
WITH_A_SLOW_JOB = {
    "fastapi": """
import asyncio, os
import fastapi_without_a_volume as example
from fastapi_without_a_volume import add_item, app

async def send_slowly(job):
    await add_item("job", "began")
    while not os.path.exists("sigterm"):
        await asyncio.sleep(0.1)
    await asyncio.sleep(1)
    await add_item("job", "ended")

example.send_receipt = send_slowly
""",
    # This example has no worker of its own. An exit handler that is registered after `open` precedes `close`.
    "flask": """
import atexit, os, threading, time
from flask_service import add_item, app, db, opened

def send_slowly(job):
    add_item("job", "began")
    while not os.path.exists("sigterm"):
        time.sleep(0.1)
    time.sleep(1)
    add_item("job", "ended")

def start_worker(_):
    stop = threading.Event()
    work = db().queue("receipts").work
    worker = threading.Thread(target=work, args=(send_slowly,), kwargs={"stop": stop}, daemon=True)
    worker.start()
    atexit.register(lambda: (stop.set(), worker.join()))

opened.add_done_callback(start_worker)

@app.post("/receipts/<name>")
def request_receipt(name):
    return [db().queue("receipts").put(name)]
""",
}


@pytest.mark.parametrize("service", SERVICES)
@pytest.mark.parametrize(
    ("shared_s", "sigterm_after_s"),
    [pytest.param(0, 60, id="late SIGTERM"), pytest.param(20, 5, id="shared traffic")],
)
def test_no_request_fails_while_the_old_instance_runs_on(tmp_path, service, shared_s, sigterm_after_s):
    """Bug: the examples held a request for 30 s, but Render stops the old instance after 60 s."""
    with Platform(tmp_path, SERVICES[service], created(tmp_path / "backups")) as platform:
        assert platform.deploy()

        with platform.under_load():
            platform.wait_for_requests()
            assert platform.deploy(shared_s=shared_s, sigterm_after_s=sigterm_after_s)
            platform.wait_for_requests()

        assert platform.failed == []
        assert platform.longest_request_s > max(shared_s, sigterm_after_s)
        assert sorted(platform.stored_items()) == sorted(platform.acknowledged)


@pytest.mark.parametrize("service", SERVICES)
def test_a_running_job_ends_on_the_old_instance(tmp_path, service):
    (tmp_path / "slow_job.py").write_text(WITH_A_SLOW_JOB[service])
    command = re.sub(r"\w+:app", "slow_job:app", SERVICES[service])

    with Platform(tmp_path, command, created(tmp_path / "backups")) as platform:
        assert platform.deploy()
        assert platform.serving.request("POST", "/receipts/cart")
        wait_until(lambda: "began" in platform.stored_items(), "the job runs", PATIENCE_S)

        with platform.under_load():
            platform.wait_for_requests()
            assert platform.deploy(on_sigterm=(tmp_path / "sigterm").touch)
            platform.wait_for_requests()

        assert platform.failed == []
        assert sorted(platform.stored_items()) == sorted([*platform.acknowledged, "began", "ended"])


# As in a container, the exit of this application kills its node process.
WITH_A_FAILING_WORKER = """
import contextlib, functools, os, pathlib, signal
import neumann
from fastapi_without_a_volume import add_item, app, db

def end_container(node, code, exit=os._exit):
    with contextlib.suppress(ProcessLookupError):
        os.kill(node, signal.SIGKILL)
    exit(code)

async def write_and_fail(*args, **options):
    node = int(pathlib.Path(os.environ["DATA_DIR"], "lock").read_text())
    os._exit = functools.partial(end_container, node)
    await db.wait_protected()
    for number in range(20):
        await add_item("cart", str(number))
    raise RuntimeError("a permanent error")

neumann.Queue.work = write_and_fail
"""


def test_a_failed_worker_loses_no_write(tmp_path):
    """Bug: the FastAPI example exited without closing its store."""
    (tmp_path / "failing.py").write_text(WITH_A_FAILING_WORKER)
    command = re.sub(r"\w+:app", "failing:app", SERVICES["fastapi"])
    backups = created(tmp_path / "backups")

    with Instance(tmp_path / "data", command, {"BACKUPS": str(backups), "HOME": str(tmp_path)}) as instance:
        instance.start()
        assert instance.process.wait(PATIENCE_S) == 3

    with neumann.Repository(backups).open_at("latest") as past:
        assert [row.value for row in past.scan("carts")] == [[str(number) for number in range(20)]]


def is_conflict(backups, scratch):
    try:
        neumann.Repository(backups).restore(scratch, until="latest", dry_run=True)
    except WrongHistory:
        return True
    return False


@pytest.mark.parametrize("service", SERVICES)
def test_the_old_instance_keeps_serving_during_a_conflict(tmp_path, service):
    """Bug: the new instance reported ready, and was refused only after the old one had been stopped."""
    backups = created(tmp_path / "backups")
    with Platform(tmp_path, SERVICES[service], backups) as platform:
        # An earlier instance uploads its last write after the service has started, and has written too.
        earlier = neumann.sync.open(tmp_path / "earlier", protect=backups, restore_if_missing=True)
        try:
            earlier.wait_protected()
            with frozen_with_unsent_writes(tmp_path / "earlier", backups, lambda: earlier.put("t", "k", 1)):
                assert platform.deploy()
                with platform.under_load():
                    platform.wait_for_requests()
        finally:
            with contextlib.suppress(NeumannError):
                earlier.close()
        wait_until(lambda: is_conflict(backups, tmp_path / "scratch"), "`latest` is a conflict", PATIENCE_S)

        with platform.under_load():
            assert not platform.deploy()
            platform.wait_for_requests()

        assert platform.failed == []
        assert sorted(platform.stored_items()) == sorted(platform.acknowledged)


def post(instance, path):
    """Return the response to a request that would keep its connection open, without the body."""
    with instance.connect(PATIENCE_S) as connection:
        connection.request("POST", path)
        response = connection.getresponse()
        response.read()
        return response


def test_flask_answers_the_health_check_however_many_requests_wait(tmp_path):
    """Bug: held requests took every thread, so the platform found the new instance unhealthy."""
    threads = int(re.search(r"--threads (\d+)", SERVICES["flask"])[1])
    held, excess = threads - 4, 10
    backups = created(tmp_path / "backups")
    environ = {"BACKUPS": str(backups), "HOME": str(tmp_path)}

    with (
        ThreadPoolExecutor(held + excess) as pool,
        Instance(tmp_path / "new", SERVICES["flask"] + " --workers 1", environ) as new,
    ):
        # More requests arrive than the new instance has threads, while the old one has the store.
        with neumann.sync.open(tmp_path / "old", protect=backups, restore_if_missing=True):
            new.start()
            wait_until(lambda: new.request("GET", "/ready"), "the new one is ready", PATIENCE_S)
            requests = [pool.submit(post, new, f"/carts/{number}/item") for number in range(held + excess)]
            wait_until(lambda: sum(each.done() for each in requests) >= excess, "some are refused", 60)
            assert new.request("GET", "/ready") == {"store": "waiting"}

        responses = [each.result() for each in requests]
        assert len(new.request("GET", "/carts")) == held
        new.stop()
        new.wait()

    assert sorted(response.status for response in responses) == [200] * held + [503] * excess
    assert all(response.getheader("Retry-After") for response in responses if response.status == 503)


def test_flask_keeps_no_idle_connection(tmp_path):
    """Bug: under gunicorn 24 to 26, a proxy's idle connection delayed `close` until SIGKILL."""
    with Platform(tmp_path, SERVICES["flask"], created(tmp_path / "backups")) as platform:
        assert platform.deploy()

        response = post(platform.serving, "/carts/cart/item")

    assert response.status == 200
    assert response.will_close
