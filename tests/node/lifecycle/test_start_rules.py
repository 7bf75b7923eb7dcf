"""Starts that were refused wrongly. tests/outcomes/starts.py explains the facts, and runs them."""

import pytest

from tests.outcomes.starts import outcome_of

pytestmark = pytest.mark.integration


def test_a_torn_write_does_not_pass_for_an_unreadable_repository():
    """Bug: after a power loss, each start advised waiting for a repository that worked."""
    torn = {"directory": "torn", "settings": "restore"}

    assert outcome_of(torn | {"repository": "reader"}) == "keeps, retires the reader"

    # After a successor, the operator has to choose. The directory starts after either command.
    assert "timeline-retire" in outcome_of(torn | {"repository": "successor"})
    assert outcome_of(torn | {"repository": "retired"}) == "restores, old state in aside/"
    assert outcome_of(torn | {"repository": "successor-retired"}) == "keeps"


def test_a_mistaken_retirement_is_undone_by_the_first_command_of_the_refusal():
    """Bug: the first command was a restore, which dropped the rows of the retired timeline."""
    retired = {"directory": "successor", "settings": "protect"}

    assert "[timeline-retire --repo --undo" in outcome_of(retired | {"repository": "own-retired"})

    # Once the other side has written, keeping this directory would discard those writes.
    assert "[restore" in outcome_of(retired | {"repository": "own-retired-parent-continued"})


def test_a_store_without_rows_starts_once_a_stray_instance_is_retired():
    """Bug: it was refused as outdated, although `latest` meant its own timeline."""
    assert (
        outcome_of({"directory": "idle", "repository": "successor-retired", "settings": "protect"}) == "keeps"
    )
