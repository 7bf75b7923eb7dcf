"""`classify` tells a torn write from corruption in the log of a starting node. Each of its rules has cases.

The *sync mark* records how far the log is known to be durable. Bad bytes after it are a torn write, and bad
bytes up to it are corruption. The *manifest* names the index up to which the table files hold the writes.
`LogState` documents each field.
"""

import pytest

from neumann.storage.wal.classify import RULES, LogState, LogVerdict, classify

# The readable log has the entries 11..50, and contains the positions of both the manifest and the mark.
INTACT = LogState(
    base_index=10,
    end_index=50,
    mark_index=40,
    manifest_index=30,
    mark_found=True,
    mark_segment_lost=False,
    manifest_found=True,
    tail_known=True,
    bytes_after=False,
    files_after=False,
)

# Nothing shows how far the log once went.
UNKNOWN_TAIL = INTACT._replace(mark_found=False, tail_known=False)

# Each row has the name of the rule that must apply, the state of the log, and the verdict.
CASES = [
    # Nothing follows the last good frame, and the mark is not after it.
    ("intact", INTACT, LogVerdict.INTACT),
    ("intact", INTACT._replace(mark_index=50), LogVerdict.INTACT),
    ("intact", INTACT._replace(mark_index=9, mark_found=False), LogVerdict.INTACT),
    ("intact", INTACT._replace(mark_index=50, mark_found=False, mark_segment_lost=True), LogVerdict.INTACT),
    # Something unreadable follows, but only after the mark.
    ("torn batch", INTACT._replace(bytes_after=True), LogVerdict.TORN),
    ("torn batch", INTACT._replace(files_after=True), LogVerdict.TORN),
    ("torn batch", INTACT._replace(mark_index=50, bytes_after=True), LogVerdict.TORN),
    # The good frames end before the mark, or the mark's segment is gone.
    ("corrupt below the mark", INTACT._replace(mark_index=51, bytes_after=True), LogVerdict.CORRUPT),
    ("corrupt below the mark", INTACT._replace(mark_index=51, files_after=True), LogVerdict.CORRUPT),
    ("corrupt below the mark", INTACT._replace(mark_index=51, mark_found=False), LogVerdict.CORRUPT),
    ("ends below the mark", UNKNOWN_TAIL._replace(mark_index=51), LogVerdict.LOST),
    ("ends below the mark", UNKNOWN_TAIL._replace(mark_index=51, bytes_after=True), LogVerdict.LOST),
    ("mark's segment missing", UNKNOWN_TAIL._replace(mark_index=50, mark_segment_lost=True), LogVerdict.LOST),
    # The log does not fit the mark or the manifest.
    ("mark not found", INTACT._replace(mark_found=False), LogVerdict.REFUSED),
    ("mark not found", INTACT._replace(mark_found=False, bytes_after=True), LogVerdict.REFUSED),
    ("mark not found", INTACT._replace(mark_index=10, mark_found=False), LogVerdict.REFUSED),
    ("manifest not found", INTACT._replace(manifest_found=False), LogVerdict.REFUSED),
    ("ends below the manifest", INTACT._replace(manifest_index=60, manifest_found=False), LogVerdict.REFUSED),
    ("head missing", INTACT._replace(manifest_index=9), LogVerdict.REFUSED),
]


@pytest.mark.parametrize(("name", "state", "verdict"), CASES)
def test_rule(name: str, state: LogState, verdict: LogVerdict) -> None:
    rule = classify(state)
    assert (rule.name, rule.verdict) == (name, verdict)


def test_every_rule_has_a_case() -> None:
    assert {rule.name for rule in RULES} == {name for name, _, _ in CASES}
