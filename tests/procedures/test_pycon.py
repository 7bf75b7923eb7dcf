"""Each example in a `pycon` block of the manual prints what its page shows."""

import sys
from pathlib import Path

import pytest

from tests.support.cluster import CommandFailed, must
from tests.support.pages import DOCS
from tests.support.pycon import has_examples

pytestmark = pytest.mark.integration

ROOT = DOCS.parent
PAGES = [page for page in [ROOT / "README.md", *sorted(DOCS.rglob("*.md"))] if has_examples(page)]


def run_page(page: Path, directory: Path) -> None:
    """Run the page in a process of its own, because its examples leave their stores open."""
    python = sys.executable, "-W", "error", "-m", "tests.support.pycon"
    must(["env", "-C", directory, *python, page], {"PYTHONPATH": str(ROOT)})


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_the_examples_print_what_the_page_shows(page, tmp_path):
    run_page(page, tmp_path)


def test_a_wrong_result_fails_with_its_line(tmp_path):
    page = tmp_path / "page.md"
    page.write_text("```python setup\nx = 1\n```\n```pycon\n>>> y = x\n```\n```pycon\n>>> y + 1\n3\n```\n")

    with pytest.raises(CommandFailed, match=r"(?s)line 8.*Expected:\s+3\s+Got:\s+2"):
        run_page(page, tmp_path)
