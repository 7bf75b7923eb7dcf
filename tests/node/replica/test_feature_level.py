"""Feature levels: the leader raises the level when all members support the higher one, and not before."""

from __future__ import annotations

from pathlib import Path

import pytest

from neumann.errors import FormatTooNew
from neumann.format import manifest as manifest_format
from neumann.format.limits import FEATURE_LEVEL
from neumann.format.special import Marker
from neumann.node.replica.replica import Replica
from tests.format.examples import MANIFEST
from tests.support.nodes import cluster, config_of, leads, one_node
from tests.support.polling import until

pytestmark = pytest.mark.integration

NEXT = FEATURE_LEVEL + 1


def test_a_manifest_of_a_higher_level_is_refused() -> None:
    data = manifest_format.encode(MANIFEST._replace(feature_level=NEXT))
    with pytest.raises(FormatTooNew, match=f"/m: feature level {NEXT}; .* up to {FEATURE_LEVEL}"):
        manifest_format.decode(data, "/m")


async def test_a_node_without_the_cluster_s_level_stops_and_names_it(tmp_path: Path) -> None:
    """It would shape files differently, and take the other replicas for diverged."""
    async with one_node(config_of(tmp_path)) as node:
        own = node.replica
        assert own is not None
        before = own.manifest
        own.proposer.propose_now(Marker(snapshot=True, feature_level=NEXT))
        await until(lambda: own.failure is not None, "it stops")
        assert isinstance(own.failure, FormatTooNew)
        assert f"feature level {NEXT}" in str(own.failure)
        assert str(NEXT) in own.failure.remedy
        assert own.manifest == before
        assert not node.serving()[0]


async def test_one_member_without_the_level_holds_it_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """First only the leader runs a release that knows one level more, and then all nodes."""
    announced: dict[str, int] = {}
    status = Replica.status

    def reported(self: Replica) -> object:
        level = announced.get(self.identity.node_id, FEATURE_LEVEL)
        return status(self)._replace(feature_level=level)

    monkeypatch.setattr(Replica, "status", reported)
    async with cluster(tmp_path) as running:
        leader = next(one.node for one in running if leads(one.node))
        assert leader.replica is not None
        own = leader.replica.duties
        names = {one.node.config.node.id for one in running}
        others = sorted(names - {leader.config.node.id})
        for ready in ([], others[:1]):
            announced |= dict.fromkeys(ready, NEXT)
            for _ in range(2):
                await leader.barrier()
            assert own._feature_level(NEXT) == FEATURE_LEVEL
        announced |= dict.fromkeys(others, NEXT)
        await until(lambda: own._feature_level(NEXT) == NEXT, "all have announced it")
        await running[[one.node.config.node.id for one in running].index(others[0])].stop()
        await until(lambda: own._feature_level(NEXT) == FEATURE_LEVEL, "one is away")
