"""The blame of a problem decides what a check of a repository records.

`Findings` collects the problems of one check. Each is blamed on the checked BACKUP, on an OTHER_FILE, on a
conflict of TIMELINES, or on the NODE beside the command.

`errors_to_record()` says why the backup has failed: [] if it has passed, and None if it has done neither.
`losses_to_record()` become known losses, which `excuse` separates from new problems.
"""

import pytest

from neumann.backup.archive.repairable import mark_repairable
from neumann.backup.findings import Blame, Findings
from neumann.errors import ArchiveGap, Corrupt, WrongHistory

GAP = ArchiveGap("a segment is missing")
CORRUPT = Corrupt("a table file is corrupt")


def findings_of(*blamed):
    """Return the findings of a check that met these pairs of an error and its blame."""
    findings = Findings()
    for error, blame in blamed:
        findings.add([error], blame)
    return findings


def test_a_check_without_problems_is_recorded_as_passed():
    assert Findings().errors_to_record() == []
    assert not Findings().records_nothing()


@pytest.mark.parametrize(
    ("blame", "failures", "errors", "losses"),
    [
        (Blame.BACKUP, [GAP], [GAP], [GAP]),
        (Blame.OTHER_FILE, [], [], [GAP]),
        (Blame.TIMELINES, [GAP], None, [GAP]),
        (Blame.NODE, [GAP], None, []),
    ],
)
def test_the_effects_of_each_blame(blame, failures, errors, losses):
    findings = findings_of((GAP, blame))

    assert findings.problems == [GAP]
    assert findings.failures == failures
    assert findings.errors_to_record() == errors
    assert findings.losses_to_record() == losses
    assert findings.records_nothing() == (blame is Blame.NODE)


@pytest.mark.parametrize("blame", [Blame.OTHER_FILE, Blame.TIMELINES, Blame.NODE])
def test_no_other_problem_hides_a_corrupt_backup(blame):
    findings = findings_of((GAP, blame), (CORRUPT, Blame.BACKUP))

    assert findings.errors_to_record() == [CORRUPT]
    assert not findings.records_nothing()


@pytest.mark.parametrize("blame", Blame)
def test_a_known_loss_is_excused_only_without_a_failure_and_stays_recorded(blame):
    findings = findings_of((GAP, Blame.OTHER_FILE), (CORRUPT, blame))
    findings.excuse(lambda error: error is GAP)

    expected = ([CORRUPT], [GAP]) if blame is Blame.OTHER_FILE else ([GAP, CORRUPT], [])
    assert (findings.problems, findings.known_losses) == expected
    assert GAP in findings.losses_to_record()


def test_an_excused_loss_still_fails_the_backup_that_needs_it():
    findings = findings_of((CORRUPT, Blame.OTHER_FILE))
    findings.excuse(lambda error: True)
    findings.add([CORRUPT], Blame.BACKUP)

    assert findings.errors_to_record() == [CORRUPT]


@pytest.mark.parametrize(
    ("first", "second", "errors"),
    [
        (Blame.OTHER_FILE, Blame.BACKUP, [GAP]),
        (Blame.BACKUP, Blame.OTHER_FILE, [GAP]),
        (Blame.NODE, Blame.BACKUP, None),
    ],
)
def test_a_repeated_problem_has_one_blame(first, second, errors):
    findings = findings_of((GAP, first), (ArchiveGap(GAP.message), second))

    assert findings.problems == [GAP]
    assert findings.errors_to_record() == errors


def test_a_conflict_of_timelines_is_not_the_fault_of_the_backup():
    conflict = WrongHistory("two timelines conflict", detail={"retire": []})
    assert findings_of((conflict, Blame.BACKUP)).errors_to_record() is None


def test_repairable_damage_is_not_recorded_as_a_loss():
    record = mark_repairable(Corrupt("a record is corrupt"), "record")
    assert findings_of((record, Blame.OTHER_FILE)).losses_to_record() == []


def test_failures_are_in_the_order_in_which_they_were_blamed():
    """A record keeps only the start of its error, so many corrupt table files must not displace a gap."""
    findings = findings_of((CORRUPT, Blame.OTHER_FILE), (GAP, Blame.BACKUP), (CORRUPT, Blame.BACKUP))
    assert findings.problems == [CORRUPT, GAP]
    assert findings.failures == findings.errors_to_record() == [GAP, CORRUPT]
