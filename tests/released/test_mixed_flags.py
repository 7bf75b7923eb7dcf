"""Nodes and helpers of release 0.15.0 and of this one exchange the flags for their printed commands.

That release reads only four flags, and a server with a configuration file sends none.
"""

import pytest

from tests.support.cluster import Cluster
from tests.support.polling import wait_until
from tests.support.releases import check_out, copy_this, run_in, version_of

pytestmark = pytest.mark.integration

OLD = "0.15.0"


def advice_of_each(root, launchers):
    """Start n1 and n2 without a cluster, and return n2 and the remedy of each. Both must choose n2."""
    with Cluster(root, ("n1", "n2")) as cluster:
        for member, launcher in zip(cluster.members, launchers, strict=True):
            member.start(launcher=launcher)
        for member in cluster.members:
            wait_until(lambda member=member: " on n2, which creates" in member.status().get("remedy", ""))

        assert len({version_of(member) for member in cluster.members}) == 2
        return cluster["n2"], [member.status()["remedy"] for member in cluster.members]


def test_an_old_node_reads_the_flags_of_a_new_one(tmp_path):
    old, new = check_out(tmp_path / "old", OLD), copy_this(tmp_path / "new")

    n2, (of_old, of_new) = advice_of_each(tmp_path, [old.launcher, new.launcher])

    assert f"init-cluster --bootstrap --config {n2.config} on n2" in of_new
    assert "init-cluster --bootstrap on n2" in of_old


def test_a_new_node_prints_a_placeholder_for_the_file_of_an_old_one(tmp_path):
    old, new = check_out(tmp_path / "old", OLD), copy_this(tmp_path / "new")

    _, (of_new, of_old) = advice_of_each(tmp_path, [new.launcher, old.launcher])

    assert "init-cluster --bootstrap on n2" in of_old
    assert "init-cluster --bootstrap --config FILE on n2" in of_new


@pytest.mark.parametrize(
    ("is_parent_old", "command"),
    [(True, "neumann-admin restore --data-dir DIR --repo REPO"), (False, "neumann-admin restore")],
    ids=["a new helper prints placeholders", "an old helper ignores the flags"],
)
def test_a_helper_of_the_other_release_does_its_job(tmp_path, is_parent_old, command):
    old, new = check_out(tmp_path / "old", OLD), copy_this(tmp_path / "new")
    parent, helper = (old, new) if is_parent_old else (new, old)

    # A store without a snapshot fails the check, and the helper advises a restore.
    script = f"""
import asyncio, shutil
import neumann.sync
from neumann.node.lifecycle.state_check import CHECK
from neumann.env.helper_jobs import RealJobs
from neumann.errors import Corrupt
neumann.sync.open({str(tmp_path / "data")!r}).close()
shutil.rmtree({str(parent.directory / "neumann")!r})
shutil.copytree({str(helper.directory / "neumann")!r}, {str(parent.directory / "neumann")!r})
try:
    asyncio.run(RealJobs().run(CHECK, {{"data_dir": {str(tmp_path / "data")!r}}}, is_idle=True))
except Corrupt as error:
    print(error.remedy)
"""

    assert run_in(parent, script).endswith(f": {command}\n")
