"""SIGTERM and SIGHUP end a command, and leave no rows in TMPDIR."""

import os
import signal
import subprocess

import pytest

from tests.support.bucket import LOCATION, serving
from tests.support.cluster import BIN
from tests.support.months import Months

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def repository(tmp_path_factory):
    months = Months(tmp_path_factory.mktemp("months"))
    months.pass_days(1)
    return months.path


def signalled_drill(repository, scratch, disposition, signals):
    """The signals arrive while the drill has temporary files, and waits for a reply from the bucket."""
    words = [BIN / "neumann-admin", "drill", "--repo", LOCATION]
    unsent = list(signals)

    def before_reply(size):
        with bucket.lock:
            if unsent and list(scratch.iterdir()):
                drill.send_signal(signal.SIGSTOP)  # Otherwise it could exit between two signals.
                while unsent:
                    drill.send_signal(unsent.pop())
                drill.send_signal(signal.SIGCONT)

    with serving(repository) as bucket:
        bucket.wait_for_link = before_reply
        drill = subprocess.Popen(
            ["env", f"--{disposition}-signal=HUP,TERM", *words],
            env=os.environ | bucket.environ | {"TMPDIR": str(scratch)},
        )
        drill.wait()
    assert not unsent
    assert not list(scratch.iterdir())
    return drill.returncode


@pytest.mark.parametrize(
    ("signals", "codes"),
    [
        ([signal.SIGHUP], {-signal.SIGHUP}),
        ([signal.SIGTERM], {1}),
        ([signal.SIGTERM, signal.SIGHUP], {1, -signal.SIGHUP}),
    ],
)
def test_temporary_files_are_removed(repository, tmp_path, signals, codes):
    assert signalled_drill(repository, tmp_path, "default", signals) in codes


def test_other_commands_die_of_sigterm(repository):
    with serving(repository) as bucket:
        bucket.wait_for_link = lambda size: listing.terminate()
        listing = subprocess.Popen(
            [BIN / "neumann-admin", "backup-list", "--repo", LOCATION], env=os.environ | bucket.environ
        )
        assert listing.wait() == -signal.SIGTERM


def test_an_ignored_signal_stays_ignored(repository, tmp_path):
    assert signalled_drill(repository, tmp_path, "ignore", [signal.SIGHUP]) == 0
