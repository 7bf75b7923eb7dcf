"""The examples in docs/guides/monitoring.md work, with a directory in place of S3."""

import sys

import pytest

import neumann.sync
from tests.support.cluster import BIN, must
from tests.support.pages import DOCS, blocks

pytestmark = pytest.mark.integration


@pytest.mark.timeout(300)
def test_the_blocks_in_order(tmp_path):
    """A reader runs the code blocks from top to bottom in one directory, and each must succeed."""
    here = ["env", "-C", tmp_path, f"PATH={BIN}:/usr/bin:/bin"]
    page_blocks = list(blocks(DOCS / "guides/monitoring.md"))
    assert {block.language for block in page_blocks} & {"python", "sh"}

    for block in page_blocks:
        text = block.text.replace("s3://backups/app", "backups")
        if block.language == "python":
            assert "s3:" not in text
            must([*here, sys.executable, "-W", "error", "-c", text])
        elif block.language == "sh":
            with neumann.sync.open(tmp_path / "data", shared=True):  # The page says that the store runs.
                must([*here, "bash", "-ec", text])
