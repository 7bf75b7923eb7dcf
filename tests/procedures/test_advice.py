"""Real servers that cannot serve recover if an operator runs the commands that their /health suggests.

This is one seed of `scripts/campaign advice --real 40`. `RealDeadEnd` causes the accident and follows the
advice. The decoy has free ports here, because the test shares the network of the machine.
"""

from pathlib import Path

import pytest

from tests.campaigns.advice.decoy import running_decoy
from tests.campaigns.advice.real import RealDeadEnd
from tests.support.cluster import BIN, run

pytestmark = pytest.mark.integration


@pytest.mark.release("procedures")
def test_the_advice_of_real_nodes_recovers_the_cluster(tmp_path: Path) -> None:
    with running_decoy(tmp_path, has_default_ports=False) as decoy:
        outcome = RealDeadEnd(seed=1, root=tmp_path, decoy=decoy).run()

    assert outcome.is_good, outcome.story


@pytest.mark.release("procedures")
@pytest.mark.parametrize(
    ("command", "changed"),
    [
        (["status"], []),
        (["resume-writes"], ["paused"]),
        (["backup"], ["repository"]),
    ],
)
def test_the_decoy_notices_a_command_that_names_no_store(
    command: list[str], changed: list[str], tmp_path: Path
) -> None:
    with running_decoy(tmp_path, has_default_ports=False) as decoy:
        run([BIN / "neumann-admin", *command], decoy.environ)

        assert decoy.changes() == changed
