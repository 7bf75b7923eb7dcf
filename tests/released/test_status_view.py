"""The commands read the status of every release, with a leader and without one."""

import pytest

from neumann.format.status import StatusView
from tests.support.cli import run_admin
from tests.support.cluster import Cluster
from tests.support.polling import wait_until
from tests.support.releases import RELEASED, check_out

pytestmark = pytest.mark.integration
_IN_CI = ("0.1.0", "0.3.0")
"""The first has the fewest keys, and the second the oldest form of `protection`."""


@pytest.mark.parametrize(
    "version",
    [one if one in _IN_CI else pytest.param(one, marks=pytest.mark.release("upgrades")) for one in RELEASED],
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
        assert all("n3" in printed(command) for command in ("status", "cluster-status", "member-list"))
        for member in others:
            member.kill()
        wait_until(lambda: view().leader is None, "the quorum is lost")
        assert len(view().members) == 3
        assert all("DOWN" in printed(command) for command in ("status", "cluster-status"))
