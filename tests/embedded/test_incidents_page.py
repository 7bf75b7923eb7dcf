"""Each procedure of docs/guides/embedded-runbook.md ends its incident, as printed.

They run in an environment without the packages of the command line, and with a directory in place of S3.
After each, the application writes once more and loses its disk. Its next start must have every row.
"""

import re
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest

import neumann.sync
from neumann.errors import NeumannError, RefusedByState, Unavailable, WrongHistory
from tests.embedded.driving import hide_command_line, run_program
from tests.support.overlap import frozen_with_unsent_writes
from tests.support.pages import DOCS, blocks
from tests.support.site import pattern

pytestmark = pytest.mark.integration

PAGE = DOCS / "guides/embedded-runbook.md"
PREAMBLE, *PROCEDURES = (block for block in blocks(PAGE) if block.language == "python")
BEFORE_MIGRATION = {"old": 1}
ALL_ROWS = {**BEFORE_MIGRATION, "migrated": 2}


class Outcome(NamedTuple):
    """What the remedy of an incident needs, and what it must achieve.

    Attributes:
        rows: The rows that must be left.
        placeholders: The values that the reader takes from an error.
        is_repaired: Whether the remedy must also make a failed verification pass.
    """

    rows: dict[str, object]
    placeholders: dict[str, object] = {}  # noqa: RUF012
    is_repaired: bool = False


def application(directory: str = "data") -> neumann.sync.Store:
    return neumann.sync.open(directory, protect="backups", restore_if_missing=True)


def flip_a_bit(path: Path) -> None:
    """Replace the file with a corrupt copy. A change in place would also reach its hard links."""
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.unlink()
    path.write_bytes(data)


def assert_shown(section: str, error: NeumannError) -> None:
    """Assert that the section shows an excerpt of this error."""
    [shown] = [block.text for block in blocks(PAGE) if (block.section, block.language) == (section, "text")]
    assert pattern(shown).fullmatch(f"{error}\n")


def lose_disk() -> Outcome:
    shutil.rmtree("data")
    return Outcome(ALL_ROWS)


def lose_identity() -> Outcome:
    Path("data/raft/identity").unlink()
    with pytest.raises(NeumannError):
        application()
    return Outcome(ALL_ROWS)


def lose_repository() -> Outcome:
    shutil.rmtree("backups")
    return Outcome(ALL_ROWS)


def lose_both() -> Outcome:
    Path("offsite").mkdir()
    neumann.Repository("backups").copy_to("offsite")
    lose_repository()
    return lose_disk()


def corrupt_backup() -> Outcome:
    with application() as db:
        db.backup()
    for table_file in Path("backups").rglob("*.table"):
        flip_a_bit(table_file)
    assert not neumann.Repository("backups").verify(record=False).ok
    return Outcome(ALL_ROWS, is_repaired=True)


def regret_migration() -> Outcome:
    return Outcome(BEFORE_MIGRATION)


def regret_migration_without_volume() -> Outcome:
    lose_disk()
    return regret_migration()


def corrupt_end_of_log() -> Outcome:
    with application() as db:
        db.backup()  # It seals the segment, so the next write is alone in the newest one.
        db.put("t", "lost", "x" * 2000)
    lose_disk()
    flip_a_bit(max(Path("backups/wal").glob("*.wal*")))

    with pytest.raises(NeumannError) as refused:
        application()
    assert_shown("The end of the log is lost", refused.value)
    [index] = re.findall(r"until_index=(\d+), make_latest=True", refused.value.remedy)
    return Outcome(ALL_ROWS, {"INDEX": int(index)})


def overlap() -> Outcome:
    with (
        suppress(Unavailable),
        application() as older,
        frozen_with_unsent_writes("data", "backups", lambda: older.put("t", "discarded", 4)),
        application("second") as newer,
    ):
        newer.put("t", "kept", 3)
    lose_disk()

    with pytest.raises(WrongHistory) as conflict:
        application()
    assert_shown("Two instances overlapped", conflict.value)
    assert "timeline_retire" in conflict.value.remedy
    return Outcome({**ALL_ROWS, "kept": 3}, {"TIMELINE": min(conflict.value.detail["timelines"])})


def remove_protect() -> Outcome:
    with neumann.sync.open("data") as db, pytest.raises(RefusedByState):
        db.put("t", "unprotected", 3)
    return Outcome(ALL_ROWS)


# What causes each incident, by the words with which its heading begins.
INCIDENTS: dict[str, Callable[[], Outcome]] = {
    "The disk is lost": lose_disk,
    "The data directory is corrupt": lose_identity,
    "The repository's directory is lost": lose_repository,
    "The disk and the repository are lost": lose_both,
    "A backup is corrupt": corrupt_backup,
    "All writes since": regret_migration,
    "An application without a volume": regret_migration_without_volume,
    "The end of the log is lost": corrupt_end_of_log,
    "Two instances overlapped": overlap,
    "You have removed `protect`": remove_protect,
}


def test_every_procedure_has_an_incident():
    headings = [block.section for block in PROCEDURES]

    assert len(headings) == len(INCIDENTS)
    assert all(map(str.startswith, headings, INCIDENTS, strict=False))


@pytest.mark.parametrize("incident", INCIDENTS, ids=[cause.__name__ for cause in INCIDENTS.values()])
def test_a_procedure_ends_its_incident(incident, tmp_path, monkeypatch):
    """Bug: several of these incidents needed neumann-admin, which the base installation cannot run."""
    monkeypatch.chdir(tmp_path)
    hide_command_line(tmp_path, monkeypatch)
    with application() as db:
        db.put("t", "old", 1)
        db.restore_point("before-migration")
        db.put("t", "migrated", 2)
    outcome = INCIDENTS[incident]()

    # The reader runs the page's first block, and then that of the incident.
    [procedure] = [block.text for block in PROCEDURES if block.section.startswith(incident)]
    values = [f"{name} = {value!r}" for name, value in outcome.placeholders.items()]
    run_program("\n".join([PREAMBLE.text.replace("s3://backups/app", "backups"), *values, procedure]))
    if outcome.is_repaired:
        assert neumann.Repository("backups").verify().ok

    # The application runs again, and then loses its disk.
    with application() as db:
        db.put("t", "later", 5)
    shutil.rmtree("data")

    with application() as db:
        assert {row.key: row.value for row in db.scan("t")} == {**outcome.rows, "later": 5}
