"""Each call of a restore, a verification, a copy and an expiry fails once.

The result is complete or an error, nothing false is recorded, and a second attempt succeeds.
"""

from random import Random

import pytest

from neumann.backends.router import Backends
from neumann.backup import expire, manage, verify
from neumann.backup.archive.targets import LATEST, parse_target
from neumann.backup.copy import copy as copy_repository
from neumann.backup.files.check_records import read_checks
from neumann.backup.files.repository import RepositoryFiles
from neumann.backup.restorable import losses
from neumann.backup.retention import inventory
from neumann.backup.retention.policy import DAY_NS, Keep
from neumann.errors import NeumannError
from neumann.format import names
from neumann.storage.snapshot.publish import table_path
from tests.campaigns.sweeps.failing import sweep
from tests.campaigns.sweeps.history import history
from tests.campaigns.sweeps.site import LATER, NOW, Site, restore
from tests.support.histories import SECOND, rows_in

pytestmark = pytest.mark.integration

KEEP = Keep(1, 1, 1)


def check(scope):
    return lambda env, repository: verify.verify(repository, scope, env=env)


def pin_oldest(env, repository):
    manage.pin(repository, repository.backups()[-1].id, LATER + DAY_NS)


def run_expiry(env, repository):
    return expire.expire(repository, KEEP, env.clock.wall_ns, confirm=True)


@pytest.fixture
def site(kind, tmp_path):
    site = Site.new(kind, tmp_path)

    def fill(env, repository):
        source = RepositoryFiles(Backends(history()[0].fork()), "/old/repo", b"old")
        assert copy_repository(source, repository, lambda: NOW).ok

    site.run(fill)
    return site


def each_call(site, work, is_complete, check_harmless=lambda site: None, **options):
    """`is_complete(site, result)` asserts that a result is right, or is False for one that reports a problem.
    `check_harmless(site)` judges what the first attempt has left."""
    seen = set()

    def run(fault):
        used = site.fork()
        try:
            with fault.armed():
                result = used.run(work, fault)
        except NeumannError:
            assert fault.failed
        else:
            assert is_complete(used, result) or fault.failed
        if (state := used.state()) not in seen:  # a new process depends on nothing else
            seen.add(state)
            check_harmless(used)
            assert is_complete(used, used.run(work, now_ns=LATER + SECOND))

    sweep(run, **options)


def check_no_false_record(site):
    assert site.run(lambda env, repository: losses.read_losses(repository)) == losses.Losses()
    assert not [one for one in site.run(lambda env, repository: read_checks(repository)) if one.error]


@pytest.mark.parametrize(
    ("kind", "has_state"),
    [("directory", True), ("encrypted directory", False), ("bucket", False), ("encrypted bucket", False)],
)
def test_restore(site, has_state):
    old = {}
    if has_state:
        site.run(restore("/data", parse_target(until_index=2)), now_ns=NOW)
        old = rows_in(site.disk, "/data")
        assert old

    def is_complete(site, report):
        disk = site.disk.fork().crash(Random(0))
        assert rows_in(disk, "/data") == history()[1].rows
        aside = [rows_in(disk, f"/data/aside/{name}") for name in disk.list("/data/aside")]
        assert aside == [old] * has_state
        return True

    target = parse_target(until_index=history()[1].log.last.index) if has_state else LATEST
    timeline = str(history()[1].manifest.history.timeline) if has_state else ""
    each_call(site, restore("/data", target, timeline), is_complete)


@pytest.mark.parametrize("kind", ["directory", "bucket", "encrypted bucket", "lost response"])
def test_verification(site):
    def is_complete(site, report):
        assert not report.known_losses
        assert not report.ok or (report.contents, report.skipped) == (clean.contents, clean.skipped)
        return report.ok

    def check_harmless(site):
        check_no_false_record(site)
        assert not site.run(lambda env, repository: repository.marked()).paths

    clean = site.fork().run(check(verify.FULL))
    each_call(site, check(verify.FULL), is_complete, check_harmless)


@pytest.mark.parametrize("kind", ["directory", "bucket"])
@pytest.mark.parametrize("lost", ["first segment", "end of the log", "table"])
def test_verification_of_a_corrupt_repository(site, lost):
    def corrupt(env, repository):
        log = [name for name in repository.backend.list("wal") if ".wal" in name]
        if lost == "table":
            newest = repository.backups()[0]
            path = table_path(repository.files, newest.published.path, newest.manifest.tables[0].digest)
            key = path.removeprefix(f"{repository.location}/")
            repository.write(key, repository.read(key)[:-1] + b"?")
        else:
            repository.backend.remove_all(
                f"wal/{name}" for name in (log[:1] if "first" in lost else log[-2:])
            )

    def findings(report):
        return {problem.message for problem in report.problems}

    site.run(corrupt)
    wanted = findings(site.fork().run(check(verify.CHECKSUMS)))
    assert wanted

    def is_complete(site, report):
        assert wanted <= findings(report)
        return wanted == findings(report)

    each_call(site, check(verify.CHECKSUMS), is_complete)


@pytest.mark.parametrize("kind", ["directory", "bucket", "lost response"])
def test_copy(site):
    def listed(env, repository):
        backups = [(one.id, one.name, one.is_complete) for one in repository.backups()]
        log = [name for name in repository.files.list(f"{repository.location}/wal") if ".tmp" not in name]
        return backups, log, inventory.read_pins(repository)

    site.run(pin_oldest)
    wanted = site.run(listed)

    def is_complete(site, result):
        if result.ok:
            assert site.at_second().run(listed) == wanted
            assert site.at_second().run(check(verify.CHECKSUMS)).ok
        return result.ok

    each_call(site, site.copy, is_complete, lambda site: check_no_false_record(site.at_second()))


@pytest.mark.parametrize(
    ("kind", "lasts"),
    [("directory", False), ("directory", True), ("bucket", False), ("lost response", False)],
)
def test_expiry(site, lasts):
    def listed(env, repository):
        return {
            f"{folder}/{name}"
            for folder in (names.WAL, names.SNAPSHOTS, names.TABLES)
            for name in repository.files.list(f"{repository.location}/{folder}")
        }

    site.run(pin_oldest)
    assert site.run(run_expiry, now_ns=NOW).marked
    (done := site.fork()).run(run_expiry)
    wanted = done.run(listed)
    assert wanted < site.run(listed)

    def is_complete(site, expiry):
        assert expiry.held or site.run(listed) == wanted
        return not expiry.held

    def check_harmless(site):
        assert wanted <= site.run(listed)
        assert site.run(check(verify.CHECKSUMS)).ok

    each_call(site, run_expiry, is_complete, check_harmless, lasts=lasts)
