"""Today's status commands can read the status of a cluster of any release, with a leader and without one."""

import pytest

from neumann.format.status import StatusView
from tests.support.cli import run_admin
from tests.support.cluster import Cluster
from tests.support.polling import wait_until
from tests.support.releases import RELEASED, check_out

pytestmark = pytest.mark.integration
_IN_CI = ("0.1.0", "0.3.0")
"""The status of 0.1.0 has the fewest keys, and that of 0.3.0 the oldest form of `protection`."""


@pytest.mark.parametrize(
    "version",
    [
        name if name in _IN_CI else pytest.param(name, marks=pytest.mark.release("upgrades"))
        for name in RELEASED
    ],
)
def test_the_status_of_a_release_is_read(tmp_path, monkeypatch, version):
    release = check_out(tmp_path, version)
    (tmp_path / "repo").mkdir()
    sections = {} if version == "0.1.0" else {"backup": {"protect": str(tmp_path / "repo")}}
    with Cluster(tmp_path, sections=sections, is_closed=False) as cluster:
        cluster.start("--bootstrap", launcher=release.launcher)
        cluster.wait_voters(3)
        survivor, *others = cluster.members

        def view():
            return StatusView.from_json(survivor.status(timeout_s=30))

        def printed(command):
            return run_admin((command, "--admin", survivor.admin_url), {}, monkeypatch).out

        wait_until(lambda: view().leader is not None, "the leader reports")
        for command in ("status", "cluster-status", "member-list"):
            assert "n3" in printed(command), command

        for member in others:
            member.kill()
        wait_until(lambda: view().leader is None, "the quorum is lost")
        assert len(view().members) == 3
        for command in ("status", "cluster-status"):
            assert "DOWN" in printed(command), command
