"""Today's clients and commands at a node of the last release, and the reverse."""

import sys

import pytest

import neumann.sync
from neumann.errors import RefusedByState
from tests.support.cli import run_admin
from tests.support.cluster import Cluster
from tests.support.releases import LAST, check_out, run_in

pytestmark = pytest.mark.integration


def test_nodes_are_upgraded_before_their_clients(tmp_path, tmp_path_factory, monkeypatch):
    old = check_out(tmp_path_factory.mktemp("old"), LAST)
    file = tmp_path / "rows.csv"
    file.write_text("key,value\na,1\nb,2\n")

    with Cluster(tmp_path, ["n1"], is_closed=False) as cluster:
        (member,) = cluster.members
        member.start("--bootstrap", launcher=old.launcher)
        cluster.wait_serving()

        def import_rows():
            return run_admin(
                ("import", file, "--table", "t"), {"NEUMANN_ADMIN": member.admin_url}, monkeypatch
            )

        with neumann.sync.connect(member.address) as db:
            # Only the requests that the old node lacks are refused.
            assert import_rows().code == RefusedByState.exit_code
            assert db.tables() == []
            with pytest.raises(RefusedByState) as refused:
                db.get_many("t", ["a", "b"])
            assert refused.value.detail["reason"] == "node_too_old"

            # The same client works once the node is upgraded.
            member.stop()
            member.start()
            cluster.wait_serving()
            assert import_rows().code == 0
            assert [row.value for row in db.get_many("t", ["a", "b"])] == [1, 2]

        # So does a client that is not upgraded yet.
        script = (
            f"import neumann.sync\nwith neumann.sync.connect({member.address!r}) as db:\n"
            "    print([row.value for row in db.get_many('t', ['a', 'b'])], db.query('SELECT 3').rows)"
        )
        assert run_in(old, script).strip() == "[1, 2] [(3,)]"


def test_a_script_is_told_to_restart_the_application_that_runs_the_last_release(tmp_path, tmp_path_factory):
    """A script uses the node process that it finds, so upgrading the package is not enough."""
    old = check_out(tmp_path_factory.mktemp("old"), LAST)
    script = (
        f"import neumann.sync\nwith neumann.sync.open({str(tmp_path)!r}) as db:\n"
        "    try: db.get_many('t', ['a', 'b'])\n"
        "    except neumann.errors.RefusedByState as error: print(error.remedy)"
    )
    application = (
        f"import neumann.sync, subprocess\nwith neumann.sync.open({str(tmp_path)!r}, shared=True):\n"
        f"    subprocess.run([{sys.executable!r}, '-I', '-c', {script!r}], check=True)"
    )

    assert "restart the application" in run_in(old, application)
