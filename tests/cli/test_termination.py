"""SIGTERM and SIGHUP end a command, and leave no rows in TMPDIR.

The commands read a repository from a fake S3 bucket, which calls `wait_for_link` before a reply. The tests
send their signals from that hook. A negative exit code means that the process died of that signal.
"""

import os
import signal
import subprocess

import pytest

from neumann.errors import NeumannError
from tests.support.bucket import LOCATION, serving
from tests.support.cluster import BIN
from tests.support.months import Months

pytestmark = pytest.mark.integration

FAILED = NeumannError.exit_code


@pytest.fixture(scope="module")
def repository(tmp_path_factory):
    months = Months(tmp_path_factory.mktemp("months"))
    months.pass_days(1)
    return months.path


def signalled_drill(repository, scratch, disposition, signals):
    """Run `neumann-admin drill`, send it the signals, check that `scratch` is empty, and return its exit
    code.

    The signals arrive while the drill has temporary files in `scratch`, and waits for a reply from the
    bucket. `disposition` is how the process inherits them: "default" or "ignore".
    """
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
        pytest.param([signal.SIGHUP], {-signal.SIGHUP}, id="SIGHUP"),
        pytest.param([signal.SIGTERM], {FAILED}, id="SIGTERM"),
        pytest.param([signal.SIGTERM, signal.SIGHUP], {FAILED, -signal.SIGHUP}, id="both"),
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
