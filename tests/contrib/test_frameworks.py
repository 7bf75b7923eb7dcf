"""The cache backend for Django, the job store for APScheduler, and the programs in their guides.

Several schedulers can share one job store. Only the leader runs jobs, but any of them can change one. `int`
and `print` serve as jobs whose effect does not matter.
"""

import asyncio
import pickle
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
from apscheduler.events import EVENT_JOB_SUBMITTED
from apscheduler.executors.debug import DebugExecutor
from apscheduler.jobstores.base import ConflictingIdError, JobLookupError
from apscheduler.schedulers.background import BackgroundScheduler

import neumann.sync
from neumann.contrib import django
from neumann.contrib.apscheduler import NeumannJobStore, NeumannScheduler
from neumann.env.clock import RealClock
from neumann.errors import Paused
from neumann.format.times import NS_PER_S
from tests.embedded.web_instance import Instance
from tests.procedures.readme import dialogue
from tests.support import programs
from tests.support.cluster import must
from tests.support.pages import DOCS, blocks
from tests.support.polling import wait_until
from tests.support.repositories import created

GUIDES = DOCS / "guides/django.md", DOCS / "guides/apscheduler.md"
GUIDE_BLOCKS = {block.text.partition("\n")[0]: block.text for guide in GUIDES for block in blocks(guide)}
"""The blocks of the guides, by their first lines."""
LATER = datetime(2999, 1, 1, tzinfo=UTC)
TOO_LARGE = bytes(2**20 + 1)


@pytest.fixture(scope="module", params=["directory", "cluster"])
def cache(request, tmp_path_factory, free_ports):
    """A Django cache on a directory, or on the address of a node that the fixture starts."""
    path = tmp_path_factory.mktemp("cache")
    location = path
    if request.param == "cluster":
        address = f"127.0.0.1:{free_ports(1)[0]}"
        django._stores["node"] = neumann.sync.open(path, listen=address)
        location = f"neumann://{address}"

    yield django.NeumannCache(location, {})

    while django._stores:
        django._stores.popitem()[1].close()


@pytest.mark.integration
def test_the_cache_holds_any_value(cache):
    values = {"none": None, "flag": True, "huge": 2**70, "bytes": b"x", "time": LATER, "zero": 0}
    cache.set_many(values, timeout=10**12)

    assert cache.get_many([*values, "missing"]) == values
    assert cache.get("flag") is True

    # A stored None counts as present. A timeout of 0 stores nothing.
    assert not cache.add("none", 1)
    assert not cache.add("none", 1, timeout=0)
    assert cache.get("none", 5) is None
    assert cache.add("new", 1, timeout=0)
    assert "new" not in cache

    assert cache.delete("zero") is True
    assert cache.delete("zero") is False
    assert cache.touch("zero") is False

    cache.clear()
    assert cache.get_many(values) == {}


@pytest.mark.integration
def test_increments_are_atomic_and_keep_the_timeout(cache):
    cache.set("hits", 0, timeout=None)
    with ThreadPoolExecutor(4) as threads:
        assert sorted(threads.map(lambda _: asyncio.run(cache.aincr("hits")), range(20))) == [*range(1, 21)]

    cache.set("forever", 1, timeout=600)
    assert cache.touch("forever", None)
    assert cache.touch("hits", 0.3)

    # The increments do not extend the timeout, so the key expires and `incr` raises.
    with pytest.raises(ValueError):
        while True:
            cache.incr("hits")
            time.sleep(0.02)
    assert cache.get("forever") == 1


@pytest.mark.integration
def test_an_entry_ends_at_its_timeout_even_if_its_row_remains(cache, monkeypatch):
    """Bug: after a restore or a restart, and during a pause, an expired session or code was accepted."""
    keys = ["read", "counted", "touched", "deleted", "added"]
    cache.set_many(dict.fromkeys(keys, 123456), timeout=600)
    cache.incr("counted")
    cache.set("extended", "session", timeout=600)
    cache.touch("extended", 6000)

    class LaterClock:
        @staticmethod
        def wall_ns():
            return RealClock.wall_ns() + 601 * NS_PER_S

    monkeypatch.setattr(django, "RealClock", LaterClock)

    assert cache.get_many([*keys, "extended"]) == {"extended": "session"}
    assert cache.get("read") is None
    assert "read" not in cache
    with pytest.raises(ValueError):
        cache.incr("counted")
    assert not cache.touch("touched")
    assert not cache.delete("deleted")
    assert cache.add("added", "new")
    assert cache.get_many(keys) == {"added": "new"}


@pytest.mark.integration
@pytest.mark.parametrize("value", [7, {"user": "ann"}, b"@"])
def test_an_entry_that_was_stored_without_a_deadline_is_read(cache, value):
    """Release 0.16.0 has stored an integer as it is, and any other value as a pickle."""
    stored = value if value == 7 else pickle.dumps(value)
    cache._db.put("django_cache", cache.make_key("old"), stored, expires_in=600)

    assert cache.get("old") == value


@pytest.mark.integration
def test_a_value_that_does_not_fit_is_forgotten_with_the_older_one(cache):
    """Bug: a view failed with TooLarge if its page was too large to cache."""
    cache.set("page", "older")

    cache.set("page", TOO_LARGE)

    assert cache.get("page") is None
    assert not cache.add("page", TOO_LARGE)
    assert cache.get_or_set("page", TOO_LARGE) == TOO_LARGE


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")
@pytest.mark.parametrize("length", [5000, 2**21])
def test_a_key_that_does_not_fit_is_always_missing(cache, length):
    key = "k" * length

    cache.set(key, 1)

    assert cache.get_or_set(key, 2) == 2
    assert cache.get_many([key]) == {}
    assert not cache.touch(key)
    assert not cache.delete(key)


@pytest.mark.integration
def test_an_entry_without_room_for_a_deadline_is_forgotten_at_its_touch(cache):
    largest = next(
        value
        for value in (TOO_LARGE[:-spare] for spare in range(1, 100))
        if cache.add("full", value, timeout=None)
    )
    assert cache.get("full") == largest

    assert not cache.touch("full", 600)
    assert "full" not in cache


SESSIONS = """
import django, neumann.sync, pytest
from django.conf import settings
from django.core.management import call_command

CACHE = {"BACKEND": "neumann.contrib.django.NeumannCache", "LOCATION": "data", "OPTIONS": {"shared": False}}
settings.configure(
    SECRET_KEY="test",
    SESSION_ENGINE="__main__",
    INSTALLED_APPS=["django.contrib.sessions"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    CACHES={"default": CACHE},
)
django.setup()
call_command("migrate", verbosity=0)
from django.contrib.sessions.backends import cache, cached_db
from django.core.cache import caches

db = caches["default"]._db
db.ready()
node = db.transport.inner.node

def backends(base):
    yield base
    yield type("WithOwnPrefix", (base,), {"cache_key_prefix": "mine"})

def log_in():
    session = SessionStore()
    session["role"] = "admin"
    session.save()
    return session

for SessionStore in backends(cache.SessionStore):
    session = log_in()
    session["draft"] = "x" * 2**21
    with pytest.raises(neumann.errors.TooLarge):
        session.save()
    assert dict(SessionStore(session.session_key)) == {"role": "admin"}

for SessionStore in backends(cached_db.SessionStore):
    demoted, leaving = log_in(), log_in()
    left_key = leaving.session_key
    db.transport.run(node.pause_writes())
    demoted["role"] = "guest"
    demoted.save()
    leaving.flush()
    db.transport.run(node.resume_writes())
    assert SessionStore(demoted.session_key)["role"] == "guest"
    assert "role" not in SessionStore(left_key)

caches["default"].set("mine-but-no-session", 1)
print(caches["default"].get("mine-but-no-session"))
"""


@pytest.mark.integration
def test_a_session_is_neither_forgotten_for_its_size_nor_set_back_by_a_pause(tmp_path):
    """Bug: `cached_db` only logs a refused write of the cache, so the next request read the older session."""
    assert run_program(SESSIONS, tmp_path) == "1"


@pytest.mark.integration
def test_the_cache_works_inside_a_transaction_of_its_store(cache):
    def work(tx):
        cache.set("inside", 1)
        return cache.incr("inside")

    assert cache._db.transact(work) == 2


@pytest.mark.parametrize(
    "location",
    [["neumann://h:1"], ("h:1", "g:1"), "h:1", "h:1,g:1", "[::1]:1", "redis://h", "unix:/s", "", None],
)
def test_an_address_is_not_taken_for_a_directory(location):
    with pytest.raises(neumann.errors.ConfigError):
        django.NeumannCache(location, {})


@pytest.mark.integration
def test_the_cache_follows_the_restore_of_its_cluster(tmp_path, free_ports):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    cache = django.NeumannCache(f"neumann://{address}", {})
    repository = tmp_path / "repository"
    created(repository)
    with neumann.sync.open(tmp_path / "data", listen=address) as db:
        cache.set("hits", 0, None)
        db.backup(repository, name="good")
        cache.set("hits", 100, None)

    # Restore the backup with 0 hits. The same cache object then counts from there.
    neumann.Repository(repository).restore(tmp_path / "data", until_name="good")
    with (
        closing(cache._db),
        neumann.sync.open(tmp_path / "data", listen=address),
        ThreadPoolExecutor(16) as threads,
    ):
        assert sorted(threads.map(cache.incr, ["hits"] * 16)) == [*range(1, 17)]
        django._stores.pop(cache._identity).close()


def run_program(program, directory):
    """Run the source code in a new process, check that it reports no error, and return its output."""
    (directory / "program.py").write_text(program)
    done = subprocess.run([sys.executable, "program.py"], cwd=directory, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert not done.stderr, done.stderr
    return done.stdout.strip()


@pytest.mark.release
def test_a_session_outlives_its_process(tmp_path):
    setup = f"""{GUIDE_BLOCKS["# settings.py"]}
{GUIDE_BLOCKS["# settings.py, for sessions"]}
from django.conf import settings
settings.configure(CACHES=CACHES, SESSION_ENGINE=SESSION_ENGINE, SECRET_KEY="test")
from django.contrib.sessions.backends.cache import SessionStore
"""

    session_key = run_program(
        setup + "s = SessionStore(); s['user'] = 'ann'; s.save(); print(s.session_key)", tmp_path
    )
    assert run_program(setup + f"print(SessionStore({session_key!r})['user'])", tmp_path) == "ann"


@pytest.mark.release
def test_a_web_service_runs_its_job_and_stops_without_an_error(tmp_path, capfd):
    programs.require("curl")
    for name in ("scheduling.py", "leading.py", "gunicorn.conf.py", "app.py"):
        (tmp_path / name).write_text(GUIDE_BLOCKS[f"# {name}"])
    [session] = [text for first_line, text in GUIDE_BLOCKS.items() if first_line.startswith("$ curl")]
    list_jobs, order, read = dialogue(session)
    command = "gunicorn app:app --workers 2 --bind 127.0.0.1:{port}"

    with Instance(tmp_path / "data", command, {"HOME": str(tmp_path)}) as app:

        def prints_as_shown(curl):
            return must(["bash", "-c", curl.command.replace(":8000", f":{app.port}")]) == curl.output

        app.start()
        wait_until(lambda: app.request("GET", "/reports") == {}, "it serves", 120)
        assert prints_as_shown(list_jobs)
        assert prints_as_shown(order)
        wait_until(lambda: prints_as_shown(read), "the job has run", 60)
        app.stop()
        app.wait()

    assert "Traceback" not in capfd.readouterr().err


@pytest.mark.parametrize("fault", ["removed", "outage"])
def test_the_scheduler_survives_a_run_that_it_cannot_record(tmp_path, fault):
    has_failed = threading.Event()
    has_run = threading.Event()

    class FailingJobStore(NeumannJobStore):
        """Fails to record a run, because the job was removed or the store is closed."""

        def update_job(self, job):
            self._db = db if fault == "removed" else closed
            try:
                self.remove_job(job.id)
                super().update_job(job)
            finally:
                self._db = db
                has_failed.set()

    closed = neumann.sync.open(tmp_path / "closed")
    closed.close()
    with neumann.sync.open(tmp_path / "store") as db:
        scheduler = NeumannScheduler(jobstores={"default": FailingJobStore(db)}, jobstore_retry_interval=0.05)
        scheduler.add_jobstore("memory", "other")
        scheduler.add_job(int, "interval", days=1, next_run_time=datetime.now(UTC))

        scheduler.start()
        assert has_failed.wait(60)

        # The scheduler still runs a later job.
        scheduler.remove_all_jobs()
        scheduler.add_job(has_run.set, jobstore="other")
        assert has_run.wait(60)
        scheduler.shutdown()


def test_the_shutdown_of_a_paused_scheduler_leaves_a_due_job_due(tmp_path):
    """Bug: with an older APScheduler, such as 3.11.0, it recorded a run that had not happened."""
    due = datetime.now(UTC)
    with neumann.sync.open(tmp_path) as db:
        scheduler = NeumannScheduler(jobstores={"default": NeumannJobStore(db)})
        scheduler.start(paused=True)
        scheduler.add_job(int, "interval", days=1, next_run_time=due)

        scheduler.shutdown()

        assert NeumannJobStore(db).get_next_run_time() == due


@pytest.mark.parametrize("job_id", [None, 1.5])
def test_an_id_that_is_not_a_string_names_no_job(tmp_path, job_id):
    """Bug: it raised BadInput, unlike in APScheduler's own stores."""
    with neumann.sync.open(tmp_path) as db:
        store = NeumannJobStore(db)

        assert store.lookup_job(job_id) is None
        with pytest.raises(JobLookupError):
            store.remove_job(job_id)


def test_the_job_store_keeps_jobs_in_the_order_of_their_times(tmp_path):
    with neumann.sync.open(tmp_path) as db:
        store = NeumannJobStore(db)
        scheduler = BackgroundScheduler(jobstores={"default": store}, timezone=UTC)
        scheduler.start(paused=True)

        for name, days in (("a", 2), ("b", 1), ("paused", 0), ("broken", 0), ("c", 3)):
            scheduler.add_job(print, "date", run_date=LATER + timedelta(days), id=name)
        with pytest.raises(ConflictingIdError):
            scheduler.add_job(print, id="a")
        scheduler.pause_job("paused")
        scheduler.modify_job("b", name="same time")
        db.update("apscheduler_jobs", neumann.key("job", "broken"), lambda job: job | {"state": b"?"})

        assert [job.id for job in store.get_due_jobs(LATER + timedelta(2))] == ["b", "a"]
        assert [job.id for job in store.get_all_jobs()] == ["b", "a", "c", "paused"]
        assert store.get_next_run_time() == LATER + timedelta(1)

        # Remove the earliest job, and then all.
        scheduler.remove_job("b")
        with pytest.raises(JobLookupError):
            store.remove_job("b")
        assert store.lookup_job("b") is None
        assert store.get_next_run_time() == LATER + timedelta(2)

        scheduler.remove_all_jobs()
        scheduler.shutdown()
        assert db.tables() == []
        assert store.get_next_run_time() is None


@pytest.fixture
def workers(tmp_path):
    """Two paused schedulers on one store. Each runs a job between reading it and recording the run."""
    with neumann.sync.open(tmp_path) as db:
        schedulers = [
            NeumannScheduler(
                jobstores={"default": NeumannJobStore(db)},
                executors={"default": DebugExecutor()},
                timezone=UTC,
            )
            for _ in range(2)
        ]
        for scheduler in schedulers:
            scheduler.start(paused=True)
        yield schedulers
        for scheduler in schedulers:
            scheduler.shutdown()


# The job `work` calls the function in this list. A job is stored by its name, so it cannot be a closure.
during_the_run = []


def work():
    during_the_run.pop()()


def run_once(leader, concurrently):
    """Resume the leader, and wait until it has submitted a job. The job `work` calls `concurrently`."""
    is_recorded = threading.Event()
    during_the_run.append(concurrently)
    leader.add_listener(lambda _: is_recorded.set(), EVENT_JOB_SUBMITTED)
    leader.resume()
    assert is_recorded.wait(60)


@pytest.mark.parametrize(
    "schedule",
    [
        pytest.param({"trigger": "interval", "days": 1}, id="periodic job"),
        pytest.param({"trigger": "date"}, id="single job"),
    ],
)
@pytest.mark.parametrize(
    ("change", "expected_run_time"),
    [
        pytest.param(lambda other: other.pause_job("a"), None, id="paused"),
        pytest.param(
            lambda other: other.reschedule_job("a", trigger="date", run_date=LATER), LATER, id="rescheduled"
        ),
        pytest.param(
            lambda other: other.add_job(int, "date", run_date=LATER, id="a", replace_existing=True),
            LATER,
            id="replaced",
        ),
    ],
)
def test_a_run_does_not_undo_a_new_schedule(workers, schedule, change, expected_run_time):
    leader, other = workers
    other.add_job(work, id="a", next_run_time=datetime.now(UTC), **schedule)

    run_once(leader, lambda: change(other))

    assert other.get_job("a").next_run_time == expected_run_time


def test_a_run_is_recorded_beside_another_change(workers):
    leader, other = workers
    now = datetime.now(UTC)
    other.add_job(int, id="once")
    other.add_job(work, "interval", days=1, id="daily", next_run_time=now)

    run_once(leader, lambda: [job.modify(name="renamed") for job in other.get_jobs()])

    [job] = other.get_jobs()
    assert job.name == "renamed"
    assert job.next_run_time > now


def test_two_workers_change_different_fields(workers):
    first, second = workers
    first.add_job(int, "date", run_date=LATER, id="a")
    outdated = first.get_job("a")
    second.pause_job("a")
    outdated.name = "renamed"
    first._lookup_jobstore("default").update_job(outdated)

    assert second.get_job("a").name == "renamed"
    assert second.get_job("a").next_run_time is None


def test_an_old_worker_keeps_the_job_of_a_new_release(workers, monkeypatch, caplog):
    old, new = workers
    new.add_job(work, id="a")
    store = old._lookup_jobstore("default")

    # The old release lacks the job's function, so it cannot load the job.
    with monkeypatch.context() as old_release:
        old_release.delitem(globals(), "work")
        assert old.get_jobs() == []
        assert store.get_due_jobs(LATER) == []
        assert store.get_next_run_time() is None
    assert len([record for record in caplog.records if record.exc_info]) == 1

    # The job is still there for the new release.
    run_once(new, int)
    assert new.get_jobs() == []


async def test_a_task_that_a_wakeup_started_can_remove_its_changed_job(workers):
    """AsyncIOScheduler starts jobs as tasks, which inherit the context of the wakeup."""
    leader, other = workers
    other.add_job(int, "interval", days=1, id="a")
    store = leader._lookup_jobstore("default")
    assert store.get_due_jobs(LATER)

    task = asyncio.create_task(asyncio.to_thread(leader.remove_job, "a"))
    store.get_next_run_time()
    other.pause_job("a")
    await task

    assert other.get_jobs() == []


def test_a_late_job_runs_by_default(workers):
    """Bug: a job that a change of leader had delayed by more than a second was dropped."""
    leader, other = workers
    other.add_job(work, "date", run_date=datetime.now(UTC) - timedelta(hours=1))
    runs = []

    run_once(leader, lambda: runs.append("late"))

    assert runs == ["late"]


def test_an_explicit_grace_time_applies():
    scheduler = NeumannScheduler({"apscheduler.job_defaults.misfire_grace_time": "5"})
    scheduler.start(paused=True)

    assert scheduler.add_job(int).misfire_grace_time == 5
    scheduler.shutdown()


@pytest.mark.parametrize(
    ("job_defaults", "options", "grace_s"),
    [
        ({}, {"trigger": "cron", "minute": "*"}, None),
        ({}, {"trigger": "cron", "minute": "*", "coalesce": False}, 300),
        ({"coalesce": False}, {"trigger": "interval", "minutes": 1}, 300),
        ({"coalesce": False}, {"trigger": "interval", "minutes": 1, "coalesce": True}, None),
        ({"coalesce": False}, {"trigger": "date"}, None),
        ({"coalesce": False}, {"trigger": "interval", "minutes": 1, "misfire_grace_time": None}, None),
        ({"coalesce": False, "misfire_grace_time": None}, {"trigger": "interval", "minutes": 1}, None),
    ],
    ids=str,
)
def test_only_a_recurring_job_that_does_not_coalesce_has_a_limited_grace(job_defaults, options, grace_s):
    """Bug: after two days of downtime, such a job ran once for every minute that it had missed."""
    scheduler = NeumannScheduler(job_defaults=job_defaults)
    before_start = scheduler.add_job(int, **options)
    scheduler.start(paused=True)
    after_start = scheduler.add_job(int, **options)
    scheduler.shutdown()

    assert before_start.misfire_grace_time == grace_s
    assert after_start.misfire_grace_time == grace_s


class RefusingStore:
    """A store whose batches fail as in a pause while `is_paused` is set, but without waiting for its end."""

    def __init__(self, db):
        self.is_paused = False
        self.refusals = 0
        self._db = db

    def __getattr__(self, name):
        return getattr(self._db, name)

    def batch(self, operations):
        if self.is_paused:
            self.refusals += 1
            raise Paused("writes are paused")
        return self._db.batch(operations)


@pytest.mark.parametrize("schedule", [{"trigger": "date"}, {"trigger": "interval", "days": 1}], ids=str)
@pytest.mark.parametrize("pause_begins", ["before the run", "during the run"])
def test_a_job_runs_once_although_writes_are_refused(tmp_path, schedule, pause_begins):
    """Bug: its run could not be recorded, so it was started again at every retry."""
    runs = []

    def run():
        runs.append(1)
        during_the_run.append(run)
        if pause_begins == "during the run" and len(runs) == 1:
            store.is_paused = True

    with neumann.sync.open(tmp_path) as db:
        store = RefusingStore(db)
        scheduler = NeumannScheduler(
            jobstores={"default": NeumannJobStore(store)},
            executors={"default": DebugExecutor()},
            jobstore_retry_interval=0.01,
        )
        scheduler.start(paused=True)
        during_the_run.append(run)
        due = scheduler.add_job(work, next_run_time=datetime.now(UTC), **schedule).next_run_time

        # The scheduler tries several times during the pause.
        store.is_paused = pause_begins == "before the run"
        scheduler.resume()
        wait_until(lambda: store.refusals >= 3)
        runs_in_pause = len(runs)

        store.is_paused = False
        wait_until(lambda: all(job.next_run_time > due for job in scheduler.get_jobs()))
        scheduler.shutdown()

    during_the_run.clear()
    assert runs_in_pause == (0 if pause_begins == "before the run" else 1)
    assert len(runs) == 1


@pytest.mark.integration
def test_no_job_is_due_during_a_real_pause(tmp_path):
    with neumann.sync.open(tmp_path) as db:
        store = NeumannJobStore(db)
        scheduler = NeumannScheduler(jobstores={"default": store})
        scheduler.start(paused=True)
        scheduler.add_job(int)
        db.transport.run(db.transport.inner.node.pause_writes())

        with pytest.raises(Paused):
            store.get_due_jobs(LATER)
        scheduler.shutdown()
