"""The examples in docs/guides/embedding.md print what the page shows, with a directory in place of S3.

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


@pytest.mark.timeout(300)
def test_the_blocks_in_order(tmp_path):
    """A reader runs the code blocks from top to bottom in one directory."""
    here = ["env", "-C", tmp_path, f"PATH={BIN}:/usr/bin:/bin"]
    page_blocks = list(blocks(PAGE))
    assert {block.language for block in page_blocks} >= {"python", "console"}

    for block in page_blocks:
        text = block.text.replace("s3://backups/app", str(tmp_path / "backups"))
        assert "s3:" not in text
        if block.language == "python":
            assert_shown(must([*here, sys.executable, "-W", "error", "-c", text]), results_in_comments(text))
        elif block.language == "console":
            is_running = block.section != "One process"  # That section uses the store of an ended script.
            with neumann.sync.open(tmp_path / "data", shared=True) if is_running else nullcontext():
                for command, output in dialogue(text):
                    assert_shown(must([*here, "bash", "-ec", f"{command} 2>&1"]), output)


def test_a_clone_has_the_rows_and_leaves_production_alone(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    [program] = [block.text for block in blocks(PAGE) if "as_new_cluster" in block.text]
    with neumann.sync.open("data", protect="backups", restore_if_missing=True) as production:
        production.put("cities", "bern", "before")
        production.wait_protected()

        exec(program.replace("s3://backups/app", "backups"), {})
        with neumann.sync.open("clone") as clone:
            assert clone.get("cities", "bern").value == "before"
            clone.put("cities", "staging", 1)
        production.put("cities", "bern", "after")

    with neumann.Repository("backups").open_at("latest") as latest:
        assert latest.get("cities", "bern").value == "after"
        assert latest.get("cities", "staging") is None
    assert len(list(tmp_path.glob("backups/wal/*.history"))) == 1  # The clone has started no timeline here.


@pytest.mark.release
def test_the_cluster(tmp_path):
    repository = created(tmp_path / "backups")
    assert run_example_cluster(sys.executable, tmp_path, repository) == ["{'country': 'DE'}\n"] * 3
