"""The examples in docs/guides/embedding.md print what the page shows.

The first program of embedded-cluster.md runs here too. test_cluster_life.py runs that page's other examples.
"""

import sys
from contextlib import nullcontext

import pytest

import neumann.sync
from tests.procedures.readme import dialogue
from tests.support.apps import run_example_cluster
from tests.support.cluster import BIN, must
from tests.support.pages import DOCS, blocks
from tests.support.repositories import created
from tests.support.shown import assert_shown, results_in_comments

pytestmark = pytest.mark.integration

PAGE = DOCS / "guides/embedding.md"


@pytest.mark.release("procedures")
@pytest.mark.timeout(300)
def test_the_blocks_in_order(tmp_path):
    """A reader runs the code blocks from top to bottom in one directory."""
    here = ["env", "-C", tmp_path, f"PATH={BIN}:/usr/bin:/bin"]
    page_blocks = list(blocks(PAGE))
    assert {block.language for block in page_blocks} >= {"python", "console"}

    for block in page_blocks:
        if block.language == "python":
            printed = must([*here, sys.executable, "-W", "error", "-c", block.text])
            assert_shown(printed, results_in_comments(block.text))
        elif block.language == "console":
            is_running = block.section != "One process"  # That section uses the store of an ended script.
            with neumann.sync.open(tmp_path / "data", shared=True) if is_running else nullcontext():
                for command, output in dialogue(block.text):
                    assert_shown(must([*here, "bash", "-ec", f"{command} 2>&1"]), output)


@pytest.mark.release
def test_the_cluster(tmp_path):
    repository = created(tmp_path / "backups")
    assert run_example_cluster(sys.executable, tmp_path, repository) == ["{'country': 'DE'}\n"] * 3
