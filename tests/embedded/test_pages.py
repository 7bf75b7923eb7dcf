"""The examples of embedding.md and monitoring.md."""

from __future__ import annotations

import sys

import pytest

from tests.support.apps import run_example_cluster
from tests.support.cluster import must
from tests.support.pages import DOCS, blocks

BLOCKS = [
    block
    for page in ("embedding", "monitoring")
    for block in blocks(DOCS / f"guides/{page}.md")
    if block.language == "python" and block.section != "A cluster"
]


@pytest.mark.parametrize("block", BLOCKS, ids=lambda block: block.section)
def test_block(block, tmp_path):
    program = block.text.replace("s3://backups/app", "backups")
    assert "s3:" not in program
    must(["env", "-C", tmp_path, sys.executable, "-W", "error", "-c", program])


@pytest.mark.slow
def test_the_cluster(tmp_path):
    assert run_example_cluster(sys.executable, tmp_path, tmp_path / "backups") == ["{'country': 'DE'}\n"] * 3
