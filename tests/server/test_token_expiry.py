"""The metric that announces when a token expires. Several tokens can share a name, as in a rotation."""

from dataclasses import replace
from datetime import UTC, datetime

from prometheus_client.parser import text_string_to_metric_families

from neumann.config import SecurityConfig
from neumann.server.tokens import create_token, digest
from tests.server.conftest import serving


async def test_each_name_has_the_expiry_of_its_last_token(node_config, tmp_path):
    # "expired" has one old token, and "rotated" three. "permanent" has one without expiry, so it gets no
    # sample.
    path = tmp_path / "tokens"
    path.write_text(f"expired read {digest('expired')} 2001-01-01\n")
    for year in (2140, 2142, 2141):
        create_token("rotated", "write", f"{year}-01-01", str(path))
    permanent = create_token("permanent", "metrics", "", str(path)).token
    create_token("permanent", "metrics", "2h", str(path))

    async with serving(replace(node_config, security=SecurityConfig(tokens_file=str(path)))) as web:
        page = await web.request("GET", "/metrics", headers={"Authorization": f"Bearer {permanent}"})

    families = {family.name: family for family in text_string_to_metric_families(page.body)}
    samples = families["neumann_token_expiry_timestamp_seconds"].samples
    assert {sample.labels["name"]: datetime.fromtimestamp(sample.value, UTC) for sample in samples} == {
        "expired": datetime(2001, 1, 1, tzinfo=UTC),
        "rotated": datetime(2142, 1, 1, tzinfo=UTC),
    }
