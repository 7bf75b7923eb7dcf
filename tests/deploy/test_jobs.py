"""The scheduled jobs in deploy/ fail for as long as a file is corrupt, and still apply retention.

Each job runs as it is shipped, but on directories in `tmp_path`. `Months` builds the source repository.
"""

import os

import pytest
import yaml

from neumann import Repository
from neumann.errors import Corrupt
from tests.deploy import DEPLOY
from tests.support.bits import flip
from tests.support.cluster import BIN, run
from tests.support.months import Months
from tests.support.tiers import in_release

pytestmark = pytest.mark.integration


def run_job(script, replaced, **environ):
    for shipped, actual in replaced.items():
        assert shipped in script
        script = script.replace(shipped, str(actual))
    return run(["bash", "-ec", script], {"PATH": f"{BIN}:{os.environ['PATH']}", **environ})


def table_of_backup(repository, position):
    """Return a table file that only this backup has. Position 0 is the oldest backup."""
    backups = sorted(repository.glob("**/snapshots/*-*"), key=lambda path: int(path.name.split("-")[0]))
    others = {table.name for backup in backups if backup != backups[position] for table in backup.iterdir()}
    return min(table for table in backups[position].glob("*.table") if table.name not in others)


def test_the_drill_fails_until_the_repair(tmp_path):
    """Bug: the drill passed on the second night of a corruption."""
    months = Months(tmp_path)
    months.pass_days(3)
    table = table_of_backup(months.path, 0)
    intact = table.read_bytes()
    script = (DEPLOY / "periodic/drill").read_text()
    replaced = {"/backups/neumann": months.path, "/var/lib/node_exporter": tmp_path}

    flip(table)
    for _night in range(2):
        assert run_job(script, replaced).code == Corrupt.exit_code
        assert "neumann_drill_success 0" in (tmp_path / "neumann.prom").read_text()

    table.write_bytes(intact)
    assert run_job(script, replaced).code == 0


@pytest.mark.costly("data loss")
@pytest.mark.parametrize("job", ["periodic", *in_release("procedures", ["kubernetes"])])
def test_an_off_site_job_keeps_failing_and_still_expires(tmp_path, job):
    """Bug: the job passed in its second run, which Kubernetes starts immediately after the first."""
    months, target = Months(tmp_path), tmp_path / "target"
    target.mkdir()
    if job == "periodic":
        script = (DEPLOY / "periodic/offsite").read_text()
        replaced = {"/backups/neumann": months.path, " /offsite": f" {target}"}
    else:
        template = yaml.safe_load((DEPLOY / "kubernetes/offsite.yaml").read_text())["spec"]["jobTemplate"]
        script = template["spec"]["template"]["spec"]["containers"][0]["args"][-1]
        # Only a bucket has a profile, and the source is not encrypted.
        replaced = {"/run/neumann/backup.key": "", " --target-profile offsite": ""}

    def run_once():
        return run_job(script, replaced, SOURCE=str(months.path), TARGET=str(target))

    # The target gets two backups. The older one becomes corrupt there, and the source no longer has it.
    months.pass_days(1)
    Repository(months.path).copy_to(target, backups_only=job == "kubernetes")
    months.pass_days(2)
    assert run_once().code == 0
    table = table_of_backup(target, 0)
    flip(table)
    Repository(months.path).delete(table.parent.name, force=True)

    assert run_once().code == Corrupt.exit_code
    second = run_once()

    assert second.code == Corrupt.exit_code
    assert "keep_full_days" in second.out  # Only `expire` prints its limits.
