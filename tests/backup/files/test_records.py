"""The checks, the table of outcomes and docs/internals/format.md agree with the declarations of the records.

If one of these tests fails after you have declared a record in neumann/backup/files/records.py, it names the
place that still omits the record.
"""

import ast
import re
from pathlib import Path
from typing import get_args, is_typeddict

import pytest

import neumann
from neumann.backup import integrity
from neumann.backup.files import records
from neumann.backup.files.records import COPY_PROBE, SEALS, Damage, RecordFile, RecordKind
from tests.format.page import PAGE
from tests.outcomes.backups import FACTS
from tests.support.histories import T0
from tests.support.months import Months

SOURCE = Path(neumann.__file__).parent


def declarations():
    """Return each declared record with the type of its body. One record of any name stands for a kind."""
    module = ast.parse(Path(records.__file__).read_text())
    declared = {}
    for statement in module.body:
        match statement:
            case ast.Assign([ast.Name(name)], ast.Call(ast.Subscript(slice=ast.Name(body)))):
                value = getattr(records, name)
                file = value.named("<any>") if isinstance(value, RecordKind) else value
                declared[file] = getattr(records, body)
    return declared


BODIES = declarations()
each_record = pytest.mark.parametrize("file", BODIES, ids=lambda file: f"{file.kind}/{file.name}")


def described():
    """Return the rows of the page's table of records, as (ignored damage, description) by (kind, name)."""
    table = PAGE.read_text().partition("| record | name |")[2].partition("\n\n")[0]
    rows = {}
    for line in table.splitlines()[2:]:
        kind, name, ignored, text = (cell.strip() for cell in line.strip("|").split("|"))
        kind = kind.strip("`")
        is_any_name = kind not in {file.kind for file in records.FILES}
        rows[kind, "<any>" if is_any_name else name.strip("`")] = ignored, text
    return rows


def keys_of(body):
    """Return the keys that a body's type declares, with those of nested bodies."""
    if not is_typeddict(body):
        return {key for argument in get_args(body) for key in keys_of(argument)}
    nested = {key for value in body.__annotations__.values() for key in keys_of(value)}
    return set(body.__annotations__) | nested


def test_the_page_lists_exactly_the_declared_records():
    assert set(records.FILES) <= set(BODIES)
    assert set(described()) == {(file.kind, file.name) for file in BODIES}


@each_record
def test_the_page_has_the_keys_and_the_ignored_damage(file):
    ignored, text = described()[file.kind, file.name]
    keys = keys_of(BODIES[file]) - keys_of(records.ClusterInfoReply if file == records.INFO else None)

    assert ignored == file.ignores.value
    assert keys <= set(re.findall(r"`(\w+)`", text))


def test_the_table_of_outcomes_corrupts_each_record():
    # A copy's probe is there only for a moment, and nothing reads it.
    lasting = BODIES.keys() - {COPY_PROBE}
    labels = {f"{file.kind}/{file.prefix}".rstrip("/-") for file in lasting}

    assert labels == set(FACTS["corrupt"]) - {"none"}


def test_a_check_notices_each_corrupt_record_and_fails_for_a_fact(tmp_path):
    months = Months(tmp_path)
    months.pass_days(1)
    repository = months.repository()
    timeline = months.cluster.manifest.history.timeline

    for file in BODIES:
        name = file.name if file.prefix == file.name else file.of(timeline if file == SEALS else "1-1").name
        repository.write(f"records/{file.kind}/{name}.json", b"{garbage")
        checked = integrity.check_backups(repository, T0)
        repository.remove_record(file.kind, name)

        fails = any(f"{file.kind}/{name}.json" in problem.message for problem in checked.problems)
        is_skipped = any(f"{file.kind}/{name}" in text for text in checked.skipped)
        is_fact = file.ignores is Damage.NONE
        assert (fails, is_skipped) == (is_fact, not is_fact), file


@pytest.mark.integration
def test_no_module_writes_a_record_that_is_not_declared():
    undeclared = re.compile(rf"\.write_record\(|\b({RecordFile.__name__}|{RecordKind.__name__})(\[\w+\])?\(")
    users = {
        str(path.relative_to(SOURCE)) for path in SOURCE.rglob("*.py") if undeclared.search(path.read_text())
    }

    # A copy passes on the records that it finds, whatever their names.
    assert users == {"backup/files/records.py", "backup/files/repository.py", "backup/copy.py"}
