"""A restore, a verification, a copy and an expiry each survive the failure of any one disk or bucket call.

The result is either complete or an error, nothing false is recorded, and a second attempt succeeds.

A `Site` (site.py) is a simulated machine with a repository, and `site.run(work)` calls `work(env,
repository)` as a new process would. Its `kind` says where the repository is stored, and so whose calls fail.
With "lost response", a bucket's write takes effect before it fails.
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
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration

KEEP = Keep(snapshot_days=1, full_days=1, weekly_days=1)


def verification(scope):
    return lambda env, repository: verify.verify(repository, scope, env=env)


def pin_oldest(env, repository):
    manage.pin(repository, repository.backups()[-1].id, LATER + DAY_NS)


def run_expiry(env, repository):
    return expire.expire(repository, KEEP, env.clock.wall_ns, confirm=True)


@pytest.fixture
def site(kind, tmp_path):
    """A site of this `kind`, whose repository has the two timelines and three backups of `history`."""
    site = Site.new(kind, tmp_path)

    def fill(env, repository):
        history_disk, _ = history()
        source = RepositoryFiles(Backends(history_disk.fork()), "/old/repo", b"old")
        assert copy_repository(source, repository, lambda: NOW).ok

    site.run(fill)
    return site


def fail_each_call(site, work, is_complete, check_harmless=lambda site: None, **options):
    """Run `work` on a copy of the site once for each call that it makes, with that call failing. Then retry.

    `is_complete(site, result)` asserts that a result is correct, and returns False if it reports a problem.
    `check_harmless(site)` checks what the first attempt has left behind.
    """
    checked_states = set()

    def attempt_twice(fault):
        # The first attempt may raise or report a problem, but only if a call has failed.
        forked = site.fork()
        try:
            with fault.armed():
                result = forked.run(work, fault)
        except NeumannError:
            assert fault.failed
        else:
            assert is_complete(forked, result) or fault.failed

        # The second attempt depends only on the stored state, so each state is tried once.
        state = forked.state()
        if state not in checked_states:
            checked_states.add(state)
            check_harmless(forked)
            assert is_complete(forked, forked.run(work, now_ns=LATER + SECOND))

    sweep(attempt_twice, **options)


def check_no_false_record(site):
    """Assert that the repository records neither a known loss nor a failed check."""
    assert site.run(lambda env, repository: losses.read_losses(repository)) == losses.Losses()
    checks = site.run(lambda env, repository: read_checks(repository))
    assert not [check for check in checks if check.error]


@pytest.mark.parametrize(
    ("kind", "has_state"),
    [
        pytest.param("directory", True, marks=pytest.mark.release("campaigns")),
        pytest.param("encrypted directory", False, marks=pytest.mark.release("campaigns")),
        ("bucket", False),
        ("encrypted bucket", False),
    ],
)
def test_restore(site, has_state):
    """With `has_state`, the destination already has older rows, which must be moved aside exactly once."""
    _, cluster = history()
    target = LATEST
    timeline = ""
    expected_aside = []
    if has_state:
        site.run(restore("/data", parse_target(until_index=2)), now_ns=NOW)
        old_rows = rows_in(site.disk, "/data")
        assert old_rows
        expected_aside = [old_rows]
        target = parse_target(until_index=cluster.log.last.index)
        timeline = str(cluster.manifest.history.timeline)

    def is_complete(site, report):
        disk = site.disk.fork().crash(Random(0))  # The result must survive a power failure.
        assert rows_in(disk, "/data") == cluster.rows
        aside = [rows_in(disk, f"/data/aside/{name}") for name in disk.list("/data/aside")]
        assert aside == expected_aside
        return True

    fail_each_call(site, restore("/data", target, timeline), is_complete)


@pytest.mark.parametrize(
    "kind", [*in_release("campaigns", ["directory"]), "bucket", "encrypted bucket", "lost response"]
)
def test_verification(site):
    clean_report = site.fork().run(verification(verify.FULL))

    def is_complete(site, report):
        assert not report.known_losses
        if report.ok:
            assert report.contents == clean_report.contents
            assert report.skipped == clean_report.skipped
        return report.ok

    def check_harmless(site):
        check_no_false_record(site)
        assert not site.run(lambda env, repository: repository.marked()).paths

    fail_each_call(site, verification(verify.FULL), is_complete, check_harmless)


@pytest.mark.parametrize("kind", ["directory", "bucket"])
@pytest.mark.parametrize("lost", ["first segment", "end of the log", "table"])
def test_verification_of_a_corrupt_repository(site, lost):
    """A failed call may add findings, but hides none."""

    def corrupt(env, repository):
        log_files = [f"wal/{name}" for name in repository.backend.list("wal") if ".wal" in name]
        if lost == "first segment":
            repository.backend.remove_all(log_files[:1])
        elif lost == "end of the log":
            repository.backend.remove_all(log_files[-2:])
        else:  # Change the last byte of a table file of the newest backup.
            newest = repository.backups()[0]
            path = table_path(repository.files, newest.published.path, newest.manifest.tables[0].digest)
            key = path.removeprefix(f"{repository.location}/")
            repository.write(key, repository.read(key)[:-1] + b"?")

    def findings(report):
        return {problem.message for problem in report.problems}

    site.run(corrupt)
    expected = findings(site.fork().run(verification(verify.CHECKSUMS)))
    assert expected

    def is_complete(site, report):
        assert expected <= findings(report)
        return expected == findings(report)

    fail_each_call(site, verification(verify.CHECKSUMS), is_complete)


@pytest.mark.parametrize("kind", [*in_release("campaigns", ["directory", "bucket"]), "lost response"])
def test_copy(site):
    """`site.at_second()` is the target of the copy, which must end up with the source's contents."""

    def list_contents(env, repository):
        backups = [(backup.id, backup.name, backup.is_complete) for backup in repository.backups()]
        log = [name for name in repository.files.list(f"{repository.location}/wal") if ".tmp" not in name]
        return backups, log, inventory.read_pins(repository)

    site.run(pin_oldest)
    expected = site.run(list_contents)

    def is_complete(site, result):
        if result.ok:
            assert site.at_second().run(list_contents) == expected
            assert site.at_second().run(verification(verify.CHECKSUMS)).ok
        return result.ok

    def check_harmless(site):
        check_no_false_record(site.at_second())

    fail_each_call(site, site.copy, is_complete, check_harmless)


@pytest.mark.parametrize(
    ("kind", "lasts"),
    [("directory", False), ("directory", True), ("bucket", False), ("lost response", False)],
)
def test_expiry(site, lasts):
    """If the fault `lasts`, the failed call keeps failing on that path throughout the first attempt."""

    def list_files(env, repository):
        return {
            f"{folder}/{name}"
            for folder in (names.WAL, names.SNAPSHOTS, names.TABLES)
            for name in repository.files.list(f"{repository.location}/{folder}")
        }

    # Expiry has two phases: this run marks files, and a later one deletes them.
    site.run(pin_oldest)
    assert site.run(run_expiry, now_ns=NOW).marked

    # A run without faults shows which files must remain.
    expired = site.fork()
    expired.run(run_expiry)
    remaining = expired.run(list_files)
    assert remaining < site.run(list_files)

    def is_complete(site, expiry):
        if expiry.held:  # It has declined to delete, and says why.
            return False
        assert site.run(list_files) == remaining
        return True

    def check_harmless(site):
        assert remaining <= site.run(list_files)
        assert site.run(verification(verify.CHECKSUMS)).ok

    fail_each_call(site, run_expiry, is_complete, check_harmless, lasts=lasts)
