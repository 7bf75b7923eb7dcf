"""The programs of docs/guides/backup-and-restore.md do what the page says, with a temporary repository.

tests/procedures/test_backup_page.py runs the page's commands for servers.
"""

import sys

import pytest

import neumann.sync
from tests.procedures.readme import dialogue
from tests.support.cluster import BIN, must
from tests.support.pages import DOCS, blocks
from tests.support.shown import assert_shown, results_in_comments

pytestmark = pytest.mark.integration

PAGE = DOCS / "guides/backup-and-restore.md"


def example(section, language, repository):
    """Return the section's only block in that language, with `repository` in place of the page's."""
    [text] = [block.text for block in blocks(PAGE) if (block.section, block.language) == (section, language)]
    return text.replace("/mnt/backup", str(repository))


def test_a_store_is_protected_by_a_created_repository(tmp_path):
    here = ["env", "-C", tmp_path, f"PATH={BIN}:/usr/bin:/bin"]
    [(command, output)] = dialogue(example("Create a repository", "console", tmp_path / "backups"))
    program = example("Create a repository", "python", tmp_path / "backups")

    assert_shown(must([*here, "bash", "-ec", f"{command} 2>&1"]), output)
    assert_shown(must([*here, sys.executable, "-W", "error", "-c", program]), results_in_comments(program))


def test_a_clone_has_the_rows_and_leaves_production_alone(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    program = example("Make a staging copy", "python", "backups")

    with neumann.sync.open("data", protect="backups", restore_if_missing=True) as production:
        production.put("cities", "berlin", {"country": "DE"})
        production.wait_protected()

        exec(program, {})
        assert_shown(capsys.readouterr().out, results_in_comments(program))

        with neumann.sync.open("clone") as clone:
            clone.put("cities", "staging", 1)
        production.put("cities", "berlin", "after")

    with neumann.Repository("backups").open_at("latest") as latest:
        assert latest.get("cities", "berlin").value == "after"
        assert latest.get("cities", "staging") is None
    assert len(list(tmp_path.glob("backups/wal/*.history"))) == 1  # The clone has started no timeline here.
